//! Finds a column or field by its name.

use crate::TextError;

/// The index of `wanted` in `names`: an exact match, or else a unique match that ignores case and
/// surrounding spaces.
pub(super) fn find_name<'a>(
    names: impl Iterator<Item = &'a str> + Clone,
    wanted: &str,
) -> Result<Option<usize>, TextError> {
    let simple = |name: &str| name.trim().to_lowercase();
    let places = |is_it: &dyn Fn(&str) -> bool| {
        let all = names.clone().enumerate().filter(|(_, name)| is_it(name));
        all.map(|(position, _)| position).collect::<Vec<usize>>()
    };
    let mut found = places(&|name| name == wanted);
    if found.is_empty() {
        let wanted = simple(wanted);
        found = places(&|name| simple(name) == wanted);
    }
    match found[..] {
        [] => Ok(None),
        [only] => Ok(Some(only)),
        [first, second, ..] => Err(TextError::invalid(format!(
            "\"{wanted}\" is ambiguous, column {} or column {}: rename one of them",
            first + 1,
            second + 1
        ))),
    }
}
