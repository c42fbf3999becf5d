//! The `redlatch` command. It locks through the crate's public API, and uses `internals` only to read settings.

mod args;
mod commands;
mod config;
mod exit;
mod output;
mod password;
mod process;

use std::{
    io::{Write, stderr},
    process::ExitCode,
};

use clap::{
    Error, Parser,
    error::{ContextKind, ContextValue, ErrorKind},
};
use redlatch::LockManager;
use rustix::process::getpid;
use signal_hook::low_level::emulate_default_handler;
use tokio::signal::unix::{self, SignalKind};

use crate::{
    args::{Cli, Task},
    commands::{break_lock, doctor, generate, inspect, lead, leader, list, ping, run, watch},
    config::Login,
    exit::Failure,
    output::{event::Event, reporter::Reporter},
    process::{terminal, watchdog},
};

#[cfg(not(unix))]
compile_error!(
    "the command needs Unix: it works with process groups and signals; the library does not"
);

fn main() -> ExitCode {
    if let Some((supervisor, tag)) = watchdog::arguments() {
        watchdog::run(supervisor, tag);
        return ExitCode::SUCCESS;
    }
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return ExitCode::from(handle_parse_error(error)),
    };
    let (reporter, flush_handle) = Reporter::start(&cli.options);
    let code = output::final_exit_code(dispatch(cli, &reporter), &reporter);
    drop(reporter);
    flush_handle.wait();
    finish(code)
}

/// If TERM or INT ended the job or the wait, terminates redlatch with the same signal. A calling script or loop then
/// stops on Ctrl-C too, and a service manager sees a clean shutdown.
fn finish(code: u8) -> ExitCode {
    // PID 1 of a container ignores signals that have no handler.
    if let Some(signal) = exit::ending_signal(code)
        && !getpid().is_init()
    {
        terminal::propagate_interrupt(signal);
        let _survived = emulate_default_handler(signal.as_raw());
    }
    ExitCode::from(code)
}

fn dispatch(cli: Cli, reporter: &Reporter) -> u8 {
    match &cli.task {
        Task::Completions { shell } => {
            generate::completions(*shell);
            0
        }
        Task::Man { command } => match generate::man(command.as_deref()) {
            Ok(()) => 0,
            Err(failure) => fail(&failure, reporter),
        },
        _ => run_on_runtime(cli, reporter),
    }
}

/// Runs a subcommand that needs the servers. A single-threaded runtime is enough, because nothing here blocks it.
fn run_on_runtime(mut cli: Cli, reporter: &Reporter) -> u8 {
    let _installed = rustls::crypto::ring::default_provider().install_default();
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            let code = runtime.block_on(async {
                // If SIGCHLD was inherited as ignored, the kernel would discard the exit statuses of our children.
                let _sigchld = unix::signal(SignalKind::child());
                let (manager, login) = match load_config(&mut cli, reporter) {
                    Ok(loaded) => loaded,
                    Err(failure) => return fail(&failure, reporter),
                };
                match login.prefetch_password(&cli.task).await {
                    Some(signal) => exit::from_signal(signal),
                    None => run_task(cli, &manager, reporter).await,
                }
            });
            // Dropping the runtime would wait for blocking tasks, such as a DNS lookup that hangs.
            runtime.shutdown_background();
            code
        }
        Err(error) => reporter.os_error(&error),
    }
}

/// Reads and validates all settings, and builds the manager.
fn load_config(cli: &mut Cli, reporter: &Reporter) -> Result<(LockManager, Login), Failure> {
    config::warn_unknown_env_vars(reporter);
    cli.options.apply_env(reporter)?;
    config::warn_long_node_timeout(&cli.options, reporter);
    cli.task.keys().iter().try_for_each(|key| config::check_name("the name", key))?;
    let login = cli.options.access.login()?;
    Ok((config::build_manager(cli, &login)?, login))
}

async fn run_task(cli: Cli, manager: &LockManager, reporter: &Reporter) -> u8 {
    let options = cli.options;
    let code = match cli.task {
        Task::Run(run) => Ok(run::run(run, manager, &options, reporter).await),
        Task::Lead(lead) => lead::lead(lead, manager, &options, reporter).await,
        Task::Leader { name, watch: false } => leader::leader(&name, manager, &options).await,
        Task::Leader { name, watch: true } => {
            output::until_stdout_closed(leader::watch(&name, manager, &options)).await
        }
        Task::List { pattern, limit, watch: false } => {
            list::list(&pattern, limit.get(), manager, &options).await
        }
        Task::List { pattern, limit, watch: true } => {
            list::watch(&pattern, limit.get(), manager, &options, reporter).await
        }
        Task::Watch { keys } => {
            output::until_stdout_closed(watch::watch(&keys, manager, &options)).await
        }
        Task::Inspect { key } => inspect::inspect(&key, manager, &options).await,
        Task::Break { key, yes } => break_lock::break_lock(&key, yes, manager, &options).await,
        Task::Ping => Ok(ping::ping(manager, &options).await),
        Task::Doctor => Ok(doctor::doctor(manager, &options, reporter).await),
        // `dispatch` has handled these already.
        Task::Completions { .. } | Task::Man { .. } => Ok(0),
    };
    let code = code.unwrap_or_else(|failure| fail(&failure, reporter));
    // Releases dropped guards and lets pending releases reach the slower nodes, for at most one node timeout.
    let _closed = tokio::time::timeout(options.node_timeout(), manager.close()).await;
    code
}

fn fail(failure: &Failure, reporter: &Reporter) -> u8 {
    let code = failure.code();
    reporter.emit(&Event::failed(failure.to_string(), code));
    code
}

/// Prints help and version to stdout and usage errors to stderr. Returns the exit code.
fn handle_parse_error(mut error: Error) -> u8 {
    config::redact_arguments(&mut error);
    let has_shell_option =
        error.get(ContextKind::InvalidArg) == Some(&ContextValue::String("-c".to_owned()));
    if error.kind() == ErrorKind::UnknownArgument && has_shell_option {
        let tip = "to have a shell read the command, write: redlatch run KEY sh -c 'COMMAND'";
        let tips = ContextValue::StyledStrs(vec![tip.to_owned().into()]);
        error.insert(ContextKind::Suggested, tips);
    }
    match error.kind() {
        ErrorKind::DisplayVersion => print_version(&error),
        ErrorKind::DisplayHelp => output::record_write(error.print()),
        _ => {
            let _printed = error.print();
            return exit::USAGE;
        }
    }
    let Some(failure) = output::take_write_error() else { return 0 };
    let _written = writeln!(stderr(), "redlatch: {failure}");
    exit::OS_ERROR
}

/// Prints the version and, with `-v`, the enabled Cargo features.
pub(crate) fn print_version(version: &Error) {
    let mut text = version.to_string();
    if std::env::args().skip(1).any(|arg| is_verbose(&arg)) {
        text.push_str(&format!("features: {}\n", features()));
    }
    output::print(text.as_bytes());
}

/// Whether `arg` is `--verbose` or `-v`, including combined short flags such as `-vV`.
fn is_verbose(arg: &str) -> bool {
    let letters = arg.strip_prefix('-').filter(|rest| !rest.starts_with('-'));
    arg == "--verbose" || letters.is_some_and(|letters| letters.contains('v'))
}

fn features() -> String {
    let features = [
        ("cluster", cfg!(feature = "cluster")),
        ("sentinel", cfg!(feature = "sentinel")),
        ("tls-rustls", cfg!(feature = "tls-rustls")),
        ("tls-native-tls", cfg!(feature = "tls-native-tls")),
        ("metrics", cfg!(feature = "metrics")),
    ];
    let built_in = features.iter().filter_map(|(name, enabled)| enabled.then_some(*name));
    built_in.collect::<Vec<_>>().join(", ")
}
