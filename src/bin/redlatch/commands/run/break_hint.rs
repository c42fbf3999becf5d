//! The `redlatch break` command that `redlatch run` suggests for a key that blocks it.

use redlatch::internals::config::redact_prefix;

use crate::{args::Options, output::format};

/// A hint with the command that removes `what` from `key`.
///
/// The command may be pasted into a shell with another `REDLATCH_KEY_PREFIX`, so it sets the prefix even if that is empty.
/// It has no URLs, because they may contain passwords. So may a malformed prefix.
pub(super) fn break_hint(what: &str, key: &str, options: &Options) -> String {
    let prefix = redact_prefix(options.key_prefix.as_deref().unwrap_or_default());
    format!(
        "remove {what} on the same servers and database: redlatch break --key-prefix={} {}{}",
        format::shell_argument(&prefix, "PREFIX"),
        if key.starts_with('-') { "-- " } else { "" },
        format::shell_argument(key, "KEY"),
    )
}
