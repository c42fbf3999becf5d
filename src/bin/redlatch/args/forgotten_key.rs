//! Detects a `run` or `lead` whose key was forgotten, as in `redlatch run /bin/bash job.sh`. All such command lines would share
//! one lock, and with `--once`, all jobs but the first would be skipped with the exit code 0.

use redlatch::internals::config::redact;

use super::Task;
use crate::exit::Failure;

/// Programs that start another program, and are not plausible names of a lock.
const WRAPPERS: [&str; 8] = ["sh", "bash", "nice", "ionice", "nohup", "sudo", "chronic", "cronic"];
/// Programs whose bare names are plausible names of a lock, so only their absolute paths are refused.
const INTERPRETERS: [&str; 8] = ["env", "dash", "zsh", "php", "perl", "ruby", "node", "python"];

impl Task {
    /// Rejects a key of `run` or `lead` that is probably the first word of the command.
    pub(crate) fn check_forgotten_key(&self) -> Result<(), Failure> {
        let (key, usage) = match self {
            Self::Run(run) => (&run.key, "run KEY"),
            Self::Lead(lead) => (&lead.name, "lead NAME"),
            _ => return Ok(()),
        };
        if !is_program(key) {
            return Ok(());
        }
        // As the command, `cronic` would hide the job's exit code, and `sudo` would keep signals from the job.
        let hint = match key.rsplit('/').next() {
            Some("cronic") => format!("it goes before redlatch: cronic redlatch {usage} COMMAND"),
            Some("sudo") => format!(
                "it goes before redlatch: sudo redlatch {usage} COMMAND; sudo removes the REDLATCH_ variables, so pass them on as \
                 in docs/signals-and-processes.md"
            ),
            _ => format!("the key comes before the command: redlatch {usage} COMMAND"),
        };
        Err(Failure::Usage(format!(
            "{:?} looks like a program, so it cannot be a key; {hint}; if you meant it as the key, choose another",
            redact(key)
        )))
    }
}

fn is_program(key: &str) -> bool {
    match key.rsplit_once('/') {
        Some((_, file)) if key.starts_with('/') => {
            let mut programs = WRAPPERS.iter().chain(&INTERPRETERS);
            programs.any(|program| file.strip_prefix(program).is_some_and(is_empty_or_version))
        }
        _ => WRAPPERS.contains(&key),
    }
}

/// Whether `suffix` is empty, or a version as in `python3.12` and `zsh-5.9`.
fn is_empty_or_version(suffix: &str) -> bool {
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    suffix.is_empty() || suffix.strip_prefix('-').unwrap_or(suffix).split('.').all(is_number)
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    const PROGRAM: &str =
        "(sh|bash|nice|ionice|nohup|sudo|chronic|cronic|env|dash|zsh|php|perl|ruby|node|python)";
    const VERSION: &str = r"(-?[0-9]{1,2}(\.[0-9]{1,2}){0,2})?";

    #[test]
    fn only_wrappers_are_programs_without_absolute_path() {
        for key in ["sh", "bash", "nice", "ionice", "nohup", "sudo", "chronic", "cronic"] {
            assert!(is_program(key), "{key}");
        }
        for key in ["", "/", "php", "env", "python3", "bash5", "jobs/sh", "/bin/sh/", "/a/php.1"] {
            assert!(!is_program(key), "{key}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn absolute_path_is_program_only_with_exact_file_name(
            directory in r"(/\PC{0,8}){0,3}", program in PROGRAM, version in VERSION,
            stem in r"[a-z]{1,8}[._-]", ending in r"\.lock|\.pid|-fpm|d|-|\.",
        ) {
            let is_program_file = |parts: &[&str]| is_program(&format!("{directory}/{}", parts.concat()));
            prop_assert!(is_program_file(&[&program, &version]));
            prop_assert!(!is_program_file(&[&stem, &program, &version]));
            prop_assert!(!is_program_file(&[&program, &version, &ending]));
        }
    }
}
