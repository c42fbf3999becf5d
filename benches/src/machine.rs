//! Describes the hardware and software versions of a run.

use std::{process::Command, thread::available_parallelism};

use crate::args::Args;

/// The line printed above the table.
pub fn describe(args: &Args) -> String {
    let cores = available_parallelism().map_or(0, usize::from);
    let kernel = stdout_of("uname", &["-sr"]);
    let redis = stdout_of("redis-server", &["--version"]);
    let redis = redis.split_whitespace().find_map(|word| word.strip_prefix("v="));
    let rustc = stdout_of("rustc", &["--version"]);
    let rustc = rustc.split_whitespace().nth(1).unwrap_or("unknown");
    format!(
        "`{}` on {}, {cores} cores, {kernel}; redis-server {}, rustc {rustc}; {}",
        args.command(),
        cpu(),
        redis.unwrap_or("unknown"),
        stdout_of("date", &["-u", "+%F"]),
    )
}

fn cpu() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name"));
    let model = model.map(|rest| rest.trim_start_matches(['\t', ' ', ':']).to_owned());
    model.unwrap_or_else(|| std::env::consts::ARCH.to_owned())
}

/// A program's trimmed standard output, or "unknown" if it cannot be run.
fn stdout_of(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).output().ok();
    let text = output.and_then(|output| String::from_utf8(output.stdout).ok());
    text.map_or_else(|| "unknown".to_owned(), |text| text.trim().to_owned())
}
