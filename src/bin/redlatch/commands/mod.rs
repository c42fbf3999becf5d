//! The subcommands, and the code that sets up the runtime and the manager for them.

mod break_lock;
mod doctor;
mod generate;
mod holding;
mod inspect;
mod lead;
mod leader;
mod list;
mod ping;
mod run;
mod watch;

use redlatch::{LockManager, internals};
use tokio::signal::unix::{self, SignalKind};

use crate::{
    args::{Cli, Task},
    config::{self, Login},
    exit::{self, Failure},
    output::{self, event::Event, library_log, reporter::Reporter},
};

/// Runs the subcommand, and returns the exit code.
pub(crate) fn dispatch(cli: Cli, reporter: &Reporter) -> u8 {
    match &cli.task {
        Task::Completions { shell } => {
            generate::completions(*shell);
            0
        }
        Task::Man { command } => match generate::man(command.as_deref()) {
            Ok(()) => 0,
            Err(failure) => report_failure(&failure, reporter),
        },
        _ => run_on_runtime(cli, reporter),
    }
}

/// Runs a subcommand that needs the servers. A single-threaded runtime is enough, because nothing here blocks it.
fn run_on_runtime(mut cli: Cli, reporter: &Reporter) -> u8 {
    let _forwarding = library_log::forward_to(reporter);
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            let code = runtime.block_on(async {
                // Install a SIGCHLD handler. If the signal was inherited as ignored, the kernel would otherwise discard
                // the exit statuses of our children.
                let _sigchld = unix::signal(SignalKind::child());
                let (manager, login) = match load_config(&mut cli, reporter) {
                    Ok(loaded) => loaded,
                    Err(failure) => return report_failure(&failure, reporter),
                };
                match login.prefetch_password(&cli.task, reporter).await {
                    Some(signal) => exit::record_signal(signal),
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
    if let Task::Run(run) = &mut cli.task {
        run.apply_default_ttl(&cli.options);
    }
    config::warn_long_node_timeout(&cli.options, reporter);
    cli.task.keys().iter().try_for_each(|key| config::check_name("the name", key))?;
    cli.task.check_forgotten_key()?;
    let login = cli.options.access.load_login()?;
    let manager = config::build_manager(cli, &login)?;
    if let Some(lost) = &cli.options.lost_prefix {
        let message = lost.message(config::KEY_PREFIX_OPTION);
        // These two use no key, and `doctor` reports the prefix as a finding.
        match cli.task {
            Task::Doctor => {}
            Task::Ping => reporter.warn_about_setting(message),
            _ => return Err(Failure::Usage(message)),
        }
    }
    Ok((manager, login))
}

async fn run_task(cli: Cli, manager: &LockManager, reporter: &Reporter) -> u8 {
    let options = cli.options;
    // A request waits for a connect for only one node timeout, which is too short for a distant server.
    match cli.task {
        // These retry their requests.
        Task::Run(_) | Task::Lead(_) => {}
        Task::Ping | Task::Doctor => internals::connect_all(manager).await,
        _ => internals::connect_majority(manager).await,
    }
    let code = match cli.task {
        Task::Run(run) => Ok(run::run(run, manager, &options, reporter).await),
        Task::Lead(lead) => lead::lead(lead, manager, &options, reporter).await,
        Task::Leader { name, watch: false } => leader::leader(&name, manager, &options).await,
        Task::Leader { name, watch: true } => {
            output::until_stdout_closed(leader::watch(&name, manager, &options, reporter)).await
        }
        Task::List { pattern, limit, watch: false } => {
            list::list(&pattern, limit.get(), manager, &options, reporter).await
        }
        Task::List { pattern, limit, watch: true } => {
            list::watch(&pattern, limit.get(), manager, &options, reporter).await
        }
        Task::Watch { keys } => {
            output::until_stdout_closed(watch::watch(&keys, manager, &options)).await
        }
        Task::Inspect { key } => inspect::inspect(&key, manager, &options).await,
        Task::Break(args) => break_lock::break_lock(&args, manager, &options).await,
        Task::Ping => Ok(ping::ping(manager, &options).await),
        Task::Doctor => Ok(doctor::doctor(manager, &options, reporter).await),
        // `dispatch` has handled these already.
        Task::Completions { .. } | Task::Man { .. } => Ok(0),
    };
    let code = code.unwrap_or_else(|failure| report_failure(&failure, reporter));
    // Releases dropped guards and lets pending releases reach the slower nodes, for at most one node timeout.
    let _closed = tokio::time::timeout(options.node_timeout(), manager.close()).await;
    code
}

/// Reports `failure`, and returns its exit code.
fn report_failure(failure: &Failure, reporter: &Reporter) -> u8 {
    let code = failure.code();
    reporter.emit(&Event::failed(failure.to_string(), code));
    code
}
