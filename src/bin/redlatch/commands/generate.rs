//! `redlatch completions` and `redlatch man`, which are generated from the clap definition.

use std::io;

use clap::{Arg, ArgAction, Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::{
    Man,
    roff::{Inline, Roff, bold, italic, roman},
};
use redlatch::internals::config::redact;

use crate::{
    args::Cli,
    exit::{self, Failure},
    output,
};

const NO_BREAK_SPACE: &str = "\u{a0}";

/// The variables that `run` and `lead` set for their command, with a description of each value.
const JOB_VARIABLES: [(&str, &str); 2] = [
    ("REDLATCH_KEY", "the name of the lock"),
    ("REDLATCH_FENCING_TOKEN", "a number that increases with each holder"),
];

/// Prints the completions for a shell.
pub(super) fn completions(shell: Shell) {
    let mut text = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "redlatch", &mut text);
    output::print(&text);
}

/// Prints the manual page of `redlatch`, or of the subcommand `name`.
pub(super) fn man(name: Option<&str>) -> Result<(), Failure> {
    let mut root = Cli::command();
    // Propagates the global options to the subcommands.
    root.build();
    let page = match name {
        None => &root,
        Some(name) => root
            .find_subcommand(name)
            .ok_or_else(|| Failure::Usage(format!("unknown subcommand {:?}", redact(name))))?,
    };
    let text = render_page(page, &root).map_err(|error| Failure::Usage(error.to_string()))?;
    output::print(text.as_bytes());
    Ok(())
}

/// Renders the page of `command`, which is `root` or one of its subcommands. `clap_mangen` has no sections for exit
/// codes, variables and examples, and its synopsis shows no values, so those are written here.
fn render_page(command: &Command, root: &Command) -> io::Result<String> {
    let man = Man::new(command.clone().mut_args(|arg| match arg.is_global_set() {
        true => arg.help_heading("Global options"),
        false => arg,
    }));
    let mut text = Vec::new();
    title(command).to_writer(&mut text)?;
    man.render_name_section(&mut text)?;
    synopsis(command).to_writer(&mut text)?;
    man.render_description_section(&mut text)?;
    if command.has_subcommands() {
        man.render_subcommands_section(&mut text)?;
    }
    man.render_options_section(&mut text)?;
    list_section("EXIT STATUS", exit::table()).to_writer(&mut text)?;
    list_section("ENVIRONMENT", variables(command)).to_writer(&mut text)?;
    list_section("EXAMPLES", examples(command, root)).to_writer(&mut text)?;
    see_also(command).to_writer(&mut text)?;
    // `Roff` cannot write these escapes. `\:` allows a line break in the URL forms, which are wider than the page.
    Ok(String::from_utf8_lossy(&text).replace(NO_BREAK_SPACE, r"\ ").replace("@]", r"@]\:"))
}

fn title(command: &Command) -> Roff {
    let name = command.get_display_name().unwrap_or_else(|| command.get_name());
    let source = concat!("redlatch ", env!("CARGO_PKG_VERSION"));
    let mut roff = Roff::new();
    roff.control("TH", [name, "1", "\"\"", source]);
    // Turns off hyphenation and justification, which distort options and variables. groff restores both from `HY` and
    // `AD` in each paragraph.
    roff.control("nr", ["HY", "0"]).control("nh", []);
    roff.control("ds", ["AD", "l"]).control("ad", ["l"]);
    roff
}

/// A line for each subcommand of `command` or, if it has none, one with its own options.
fn synopsis(command: &Command) -> Roff {
    let mut roff = Roff::new();
    roff.control("SH", ["SYNOPSIS"]);
    let mut add_form = |command: &Command, mut line: Vec<Inline>| {
        line.extend(command.get_positionals().flat_map(positional_usage));
        let name = command.get_bin_name().unwrap_or_else(|| command.get_name());
        roff.control("SY", [name]).text(line);
    };
    for subcommand in command.get_subcommands().filter(|command| command.get_name() != "help") {
        add_form(subcommand, vec![roman("["), italic("OPTIONS"), roman("]")]);
    }
    if !command.has_subcommands() {
        let is_own =
            |arg: &&Arg| !arg.is_global_set() && !arg.is_hide_set() && arg.get_id() != "help";
        let options = command.get_arguments().filter(is_own).flat_map(option_usage);
        let global = [roman("["), italic(format!("GLOBAL{NO_BREAK_SPACE}OPTIONS")), roman("]")];
        add_form(command, options.chain(global).collect());
    }
    roff.control("YS", []);
    roff
}

/// Formats `[-w|--wait TIME] `. Returns nothing for a positional argument.
fn option_usage(arg: &Arg) -> Vec<Inline> {
    let Some(long) = arg.get_long() else { return Vec::new() };
    let mut usage = vec![roman("[")];
    if let Some(short) = arg.get_short() {
        usage.extend([bold(format!("-{short}")), roman("|")]);
    }
    usage.push(bold(format!("--{long}")));
    if arg.get_action().takes_values() {
        usage.extend([roman(NO_BREAK_SPACE), value_name(arg)]);
    }
    usage.push(roman("] "));
    usage
}

/// Formats ` KEY`, ` [PATTERN]` or ` [--] COMMAND...`.
fn positional_usage(arg: &Arg) -> [Inline; 3] {
    let separator = if arg.is_trailing_var_arg_set() { "[--] " } else { "" };
    let (open, close) = if arg.is_required_set() { ("", "") } else { ("[", "]") };
    let dots = if matches!(arg.get_action(), ArgAction::Append) { "..." } else { "" };
    [roman(format!(" {separator}{open}")), value_name(arg), roman(format!("{close}{dots}"))]
}

fn value_name(arg: &Arg) -> Inline {
    italic(arg.get_value_names().unwrap_or_default().join(" "))
}

/// A section of terms, each with an indented description. Without entries, the section is left out.
fn list_section(
    heading: &str,
    entries: impl IntoIterator<Item = (String, impl Into<String>)>,
) -> Roff {
    let mut roff = Roff::new();
    for (index, (term, description)) in entries.into_iter().enumerate() {
        if index == 0 {
            roff.control("SH", [heading]);
        }
        roff.control("TP", []).text([bold(term)]).text([roman(description)]);
    }
    roff
}

/// The variables that the options' help texts name as `[env: NAME]`, and those that a job gets.
fn variables(command: &Command) -> Vec<(String, String)> {
    let from_option = |arg: &Arg| {
        let help = arg.get_help()?.to_string();
        let (name, _) = help.split_once("[env: ")?.1.split_once(']')?;
        Some((name.to_owned(), format!("Used if --{} is not given.", arg.get_long()?)))
    };
    let starts_job = matches!(command.get_name(), "redlatch" | "run" | "lead");
    let for_job = JOB_VARIABLES.iter().filter(|_| starts_job).map(|(name, value)| {
        ((*name).to_owned(), format!("Set by run and lead for their command: {value}."))
    });
    command.get_arguments().filter_map(from_option).chain(for_job).collect()
}

/// The examples in the help text of `command` or, if it has none, those of `root` that use it.
fn examples(command: &Command, root: &Command) -> Vec<(String, String)> {
    let mut examples = parse_examples(command);
    if examples.is_empty() {
        examples = parse_examples(root);
        examples.retain(|(line, _)| line.split(' ').nth(1) == Some(command.get_name()));
    }
    examples
}

/// Splits each line under "Examples:" into the command line and its description, which follows after two spaces or on a
/// line that is indented further.
fn parse_examples(command: &Command) -> Vec<(String, String)> {
    let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let lines = help.lines().skip_while(|line| *line != "Examples:").skip(1);
    let mut examples: Vec<(String, String)> = Vec::new();
    for line in lines.map_while(|line| line.strip_prefix("  ")) {
        match (line.split_once("  ").unwrap_or((line, "")), examples.last_mut()) {
            (("", rest), Some((_, description))) => {
                *description = format!("{description} {}", rest.trim()).trim().to_owned();
            }
            ((line, rest), _) => examples.push((line.to_owned(), rest.trim().to_owned())),
        }
    }
    examples
}

fn see_also(command: &Command) -> Roff {
    let mut roff = Roff::new();
    roff.control("SH", ["SEE ALSO"]);
    if command.has_subcommands() {
        roff.text([bold("flock"), roman("(1)")]).control("PP", []);
        roff.text([
            roman("To read the page of a subcommand: "),
            bold("redlatch man run >run.1 && man ./run.1"),
        ]);
    } else {
        roff.text([bold("redlatch"), roman("(1)")]);
    }
    roff
}
