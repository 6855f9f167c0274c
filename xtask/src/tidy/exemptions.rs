//! Where a checker or a client accepts something that looks like a fault, the manual allows it.
//!
//! Such a place has a comment `Allowed by docs/PAGE.md: "a sentence"`. If it is a branch, that also
//! has a coverage mark which begins with `exempt:`.

use super::Finding;
use crate::tree::Tree;

const PLACES: [&str; 2] =
    ["crates/sim/src/", "crates/server/tests/processes/serving/exemptions.txt"];
const QUOTE: &str = "Allowed by ";
const MARK: &str = "cov_mark!(\"exempt: ";
/// How many lines a quote may stand above its mark.
const DISTANCE_MAX: usize = 6;

pub(super) fn check(tree: &Tree, found: &mut Vec<Finding>) {
    for place in PLACES.iter().filter(|place| !tree.exists(place.trim_end_matches('/'))) {
        found.push(Finding::new("exemptions", place, 0, "is missing, so no quote is checked"));
    }
    let is_checked = |path: &str| PLACES.iter().any(|place| path.starts_with(place));
    for (path, text) in tree.files().filter(|(path, _)| is_checked(path)) {
        let lines: Vec<&str> = text.lines().collect();
        for (index, line) in lines.iter().enumerate() {
            let mut refuse = |text| found.push(Finding::new("exemptions", path, index + 1, text));
            let above = &lines[index.saturating_sub(DISTANCE_MAX)..index];
            if let Some((_, source)) = line.split_once(QUOTE) {
                if !is_in_manual(tree, source, lines.get(index + 1).unwrap_or(&"")) {
                    refuse("the page does not say that, or the quote has over two lines");
                }
            } else if line.contains(MARK) && !above.iter().any(|it| it.contains(QUOTE)) {
                refuse("the exemption has no quote from the manual");
            }
        }
    }
}

/// `source` is `PAGE: "quote"`. The quote may go on in the comment's next line.
fn is_in_manual(tree: &Tree, source: &str, next_line: &str) -> bool {
    let source = match source.ends_with('"') {
        true => source.to_owned(),
        false => format!("{source} {}", next_line.trim_start_matches([' ', '/'])),
    };
    let Some((page, quote)) = source.split_once(": \"") else { return false };
    let (Some(page), Some(quote)) = (tree.get(page), quote.strip_suffix('"')) else { return false };
    Vec::from_iter(page.split_whitespace()).join(" ").contains(quote)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(source: &str) -> usize {
        let page = ("docs/a.md", "A read may\nbe stale.");
        let files = [page, ("crates/sim/src/a.rs", source), (PLACES[1], "")];
        let mut found = Vec::new();
        check(&Tree::of(&files), &mut found);
        found.len()
    }

    #[test]
    fn exemption_needs_a_sentence_of_the_manual() {
        let mark = "cov_mark!(\"exempt: stale\");";
        let quote = "// Allowed by docs/a.md: \"A read\n// may be stale\"";
        assert_eq!(findings(&format!("{quote}\n{mark}")), 0);
        assert_eq!(findings(mark), 1);
        assert_eq!(findings(&quote.replace("read", "write")), 1);
        assert_eq!(findings(&quote.replace("a.md", "b.md")), 1);
    }
}
