//! A command line of `run` or `lead` without a key, in which the program takes the key's place.

use crate::process::run_on;
use crate::support::{Server, secs};

#[tokio::test]
async fn run_and_lead_refuse_program_as_key() {
    let servers = [Server::start()];
    let names = ["sh", "nohup", "chronic"];
    let paths = ["/bin/bash", "/usr/bin/env", "/usr/bin/python3.12"];
    for key in names.into_iter().chain(paths) {
        for subcommand in [&["-q", "run", "--once", "12h"][..], &["lead"]] {
            let ended = run_on(&servers, &[subcommand, &[key, "echo", "ran"]].concat()).await;
            ended.assert_code(64).assert_stderr(key).assert_stderr("comes before the command");
            assert_eq!(ended.out, "");
        }
    }
    assert!(servers[0].dump_all().is_empty());
}

#[tokio::test]
async fn refusal_of_sudo_and_cronic_as_key_puts_them_before_redlatch() {
    let servers = [Server::start()];
    for key in ["sudo", "cronic", "/usr/bin/sudo", "/usr/bin/cronic"] {
        for (subcommand, usage) in [("run", "run KEY"), ("lead", "lead NAME")] {
            let ended = run_on(&servers, &[subcommand, key, "echo", "ran"]).await;
            let wrapper = key.trim_start_matches("/usr/bin/");
            ended.assert_code(64).assert_stderr(&format!("{wrapper} redlatch {usage} COMMAND"));
        }
    }
    assert!(servers[0].dump_all().is_empty());
}

#[tokio::test]
async fn run_accepts_language_lock_file_and_script_as_key() {
    let servers = [Server::start()];
    for key in ["php", "/var/lock/php.lock", "/opt/backup.sh"] {
        run_on(&servers, &["run", key, "echo", "ran"]).await.assert_code(0).assert_stdout("ran");
    }
}

#[tokio::test]
async fn inspect_and_break_accept_program_as_key() {
    let servers = [Server::start()];
    assert!(servers[0].foreign_lock("/bin/bash", "another", secs(600)));
    run_on(&servers, &["inspect", "/bin/bash"]).await.assert_code(0);
    run_on(&servers, &["break", "--yes", "--foreign", "/bin/bash"]).await.assert_code(0);
    assert_eq!(servers[0].get("/bin/bash"), None);
}

#[tokio::test]
async fn refusal_of_key_omits_password() {
    let ended = run_on(&[Server::start()], &["run", "/ann:hunter2@host/sh", "true"]).await;
    assert!(!ended.assert_code(64).err.contains("hunter2"), "{ended:?}");
}
