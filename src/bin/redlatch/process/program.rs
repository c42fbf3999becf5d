//! Checks that the user's command can be executed, so that a typo is reported before redlatch waits for the lock.

use std::{
    env,
    ffi::{OsStr, OsString},
    fs,
    io::{self, Read},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use redlatch::internals::config::redact;
use rustix::io::Errno;

use crate::output::format;

/// Returns the error that spawning would return if the program is missing or not executable.
pub(crate) fn check(command: &[OsString]) -> io::Result<()> {
    let Some(program) = command.first() else { return Err(io::ErrorKind::NotFound.into()) };
    find(program).map(drop)
}

/// Whether the program's file looks like a shell script rather than a binary: its start has no NUL byte.
pub(super) fn is_text(program: &OsStr) -> bool {
    let Ok(Some(path)) = find(program) else { return false };
    let mut start = Vec::new();
    let read = fs::File::open(path).and_then(|file| file.take(80).read_to_end(&mut start));
    read.is_ok() && !start.contains(&0)
}

/// Returns the file that spawning would execute, or `None` if that is not known: without `PATH`, `execvp` uses a default
/// search path.
fn find(program: &OsStr) -> io::Result<Option<PathBuf>> {
    if program.to_string_lossy().contains('/') {
        return check_file(Path::new(program)).map(|()| Some(program.into()));
    }
    let Some(path) = env::var_os("PATH") else { return Ok(None) };
    let mut lookup_error = io::Error::from(Errno::NOENT);
    for directory in env::split_paths(&path) {
        let file = directory.join(program);
        match check_file(&file) {
            Ok(()) => return Ok(Some(file)),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => lookup_error = error,
            Err(_) => {}
        }
    }
    Err(lookup_error)
}

fn check_file(file: &Path) -> io::Result<()> {
    let file = fs::metadata(file)?;
    let is_executable = file.is_file() && file.permissions().mode() & 0o111 != 0;
    if is_executable { Ok(()) } else { Err(Errno::ACCESS.into()) }
}

/// Whether `program` is the bare name of a file in the current directory, and is not found in `PATH`.
pub(super) fn is_only_in_current_dir(program: &OsStr) -> bool {
    let is_bare_name = !program.to_string_lossy().contains('/');
    is_bare_name && Path::new(program).is_file() && find(program).is_err()
}

/// Suggests `sh -c` if the command is a single argument with shell syntax, which `flock -c`, `consul lock` and crontabs
/// would accept. Returns an empty string otherwise.
pub(crate) fn shell_tip(command: &[OsString]) -> String {
    let [line] = command else { return String::new() };
    let line = line.to_string_lossy();
    if !line.contains(|c: char| c.is_whitespace() || "&|;<>$".contains(c)) {
        return String::new();
    }
    format!(
        " (the command is not run in a shell: write sh -c {})",
        format::shell_argument(&redact(&line), "COMMAND")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_kind(program: &str) -> Option<io::ErrorKind> {
        check(&[program.into()]).err().map(|error| error.kind())
    }

    #[test]
    fn check_detects_missing_and_non_executable_programs() {
        use io::ErrorKind::{NotFound, PermissionDenied};
        assert_eq!([error_kind("sh"), error_kind("/bin/sh")], [None, None]);
        assert_eq!(
            [error_kind("no-such-command"), error_kind("/no/such/command")],
            [Some(NotFound); 2]
        );
        assert_eq!([error_kind("/"), error_kind("/etc/passwd")], [Some(PermissionDenied); 2]);
    }

    #[test]
    fn shell_tip_suggests_sh_c_only_for_shell_line() {
        let tip =
            |command: &[&str]| shell_tip(&command.iter().map(OsString::from).collect::<Vec<_>>());
        assert!(tip(&["a && b"]).contains("sh -c 'a && b'"));
        assert_eq!([tip(&["frob"]), tip(&["frob", "a b"])], ["", ""]);
    }
}
