//! `redlatch completions` and `redlatch man`, which are generated from the clap definition.

use clap::CommandFactory;
use clap_complete::Shell;
use clap_mangen::Man;
use redlatch::internals::config::redact;

use crate::{args::Cli, exit::Failure, output};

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
        None => root,
        Some(name) => {
            let command = root.find_subcommand(name).cloned();
            command
                .ok_or_else(|| Failure::Usage(format!("unknown subcommand {:?}", redact(name))))?
        }
    };
    let mut text = Vec::new();
    Man::new(page).render(&mut text).map_err(|error| Failure::Usage(error.to_string()))?;
    output::print(&text);
    Ok(())
}
