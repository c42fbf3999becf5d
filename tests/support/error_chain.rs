//! Formats an error together with its chain of sources.

use std::error::Error;

/// The messages of `error` and each of its sources, outermost first.
pub(crate) fn error_messages(error: &dyn Error) -> Vec<String> {
    causes(error).iter().map(ToString::to_string).collect()
}

/// The concatenated `Display` and `Debug` output of `error` and each of its sources.
pub(crate) fn all_error_text(error: &dyn Error) -> String {
    causes(error).iter().map(|error| format!("{error}\n{error:?}\n{error:#?}\n")).collect()
}

fn causes(error: &dyn Error) -> Vec<&dyn Error> {
    let mut all = vec![error];
    while let Some(cause) = all.last().and_then(|error| (**error).source()) {
        all.push(cause);
    }
    all
}
