//! Detects unexpanded variable references, which `docker --env-file`, for example, passes through literally.

use super::redact::next_setting;

/// Returns the name of the first variable that `value` refers to as `${NAME}`, `$(NAME)`, `$NAME`, `%NAME%`,
/// `{{ NAME }}` or in backticks.
#[must_use]
pub(super) fn unexpanded_variable(value: &str) -> Option<&str> {
    // Ignore any other setting that was appended to the value by mistake, because a `$` there may be part of a
    // password.
    let value = &value[..next_setting(value).unwrap_or(value.len())];
    value.char_indices().find_map(|(index, _)| parse_reference(&value[index..]))
}

/// Returns the variable's name if `text` starts with a variable reference.
fn parse_reference(text: &str) -> Option<&str> {
    if let Some(rest) = ["${", "$(", "{{", "`"].iter().find_map(|open| text.strip_prefix(open)) {
        return leading_name(rest.trim_start_matches([' ', '.']));
    }
    if let Some(rest) = text.strip_prefix('%') {
        let is_percent_encoded = rest.bytes().take(2).all(|byte| byte.is_ascii_hexdigit());
        let name = leading_name(rest).filter(|name| rest[name.len()..].starts_with('%'));
        return name.filter(|name| name.len() > 2 || !is_percent_encoded);
    }
    leading_name(text.strip_prefix('$')?)
}

/// Returns the variable name at the start of `text`, if there is one.
fn leading_name(text: &str) -> Option<&str> {
    let name = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()?;
    name.starts_with(|c: char| !c.is_ascii_digit()).then_some(name)
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, sample::select, test_runner::RngSeed};

    use super::*;

    #[test]
    fn ordinary_prefixes_have_no_reference() {
        for prefix in
            ["app:", "{app}:", "us$:", "$5:", "100%:", "gr%C3%BCn:", "(a)", "$", "a B=c$d", ""]
        {
            assert_eq!(unexpanded_variable(prefix), None, "{prefix}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn reference_is_found_in_every_syntax(
            before in "[^$%{`=\\pC\\s]{0,8}",
            syntax in select(vec!["${N}", "${N:-dev}", "$(N)", "$N:", "%N%", "{{ .N }}", "${{ N }}", "`N`"]),
            leading_name in "[A-Za-z_][A-Za-z0-9_]{2,8}",
            after in ".{0,8}",
        ) {
            let value = format!("{before}{}{after}", syntax.replace('N', &leading_name));
            prop_assert_eq!(unexpanded_variable(&value), Some(&*leading_name));
        }
    }
}
