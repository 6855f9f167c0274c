//! The Markdown page, in which each table stands between `<!-- table NAME -->` and `<!-- end -->`.

use std::fs;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result};

const BEGIN: &str = "<!-- table ";
const END: &str = "<!-- end -->";

/// The page's file. It is read for each change, so it may be edited during a run.
pub(super) struct Page<'a>(pub(super) &'a Path);

/// A row that compares Atoll with a peer.
#[derive(PartialEq, Debug)]
pub(super) struct Ratio {
    pub(super) label: String,
    pub(super) value: f64,
    pub(super) lowest: f64,
    pub(super) highest: f64,
}

impl Page<'_> {
    /// Fails unless the page has the markers of this table.
    pub(super) fn check(&self, name: &str) -> Result<()> {
        place_of(name, &self.read()?).map(drop)
    }

    /// Replaces a table, and returns the whole new page.
    pub(super) fn replace(&self, name: &str, table: &str) -> Result<String> {
        let mut text = self.read()?;
        text.replace_range(place_of(name, &text)?, &format!("\n\n{table}\n"));
        fs::write(self.0, &text).with_context(|| format!("cannot write {}", self.0.display()))?;
        Ok(text)
    }

    fn read(&self) -> Result<String> {
        fs::read_to_string(self.0).with_context(|| format!("cannot read {}", self.0.display()))
    }
}

/// The ratios of all tables of a page, also of those from earlier runs.
pub(super) fn ratios(page: &str) -> Vec<Ratio> {
    let mut all = Vec::new();
    for marked in page.split(BEGIN).skip(1) {
        let Some((name, rest)) = marked.split_once(" -->") else { continue };
        let Some((table, _)) = rest.split_once(END) else { continue };
        all.extend(table.lines().filter_map(|row| ratio_in(name, row)));
    }
    all
}

fn ratio_in(table: &str, row: &str) -> Option<Ratio> {
    let cells: Vec<&str> = row.split('|').map(str::trim).collect();
    let ["", load, .., ratio, range, ""] = cells[..] else { return None };
    let (lowest, highest) = range.split_once(" to ")?;
    Some(Ratio {
        label: format!("{table}: {load}"),
        value: ratio.parse().ok()?,
        lowest: lowest.parse().ok()?,
        highest: highest.parse().ok()?,
    })
}

fn place_of(name: &str, page: &str) -> Result<Range<usize>> {
    let marker = format!("{BEGIN}{name} -->");
    let start = page.find(&marker).with_context(|| format!("the page has no {marker}"))?;
    let start = start + marker.len();
    let before_next_table = page[start..].split(BEGIN).next().unwrap_or_default();
    let length = before_next_table.find(END).with_context(|| format!("{marker} has no {END}"))?;
    Ok(start..start + length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_named_table_changes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let other =
            "<!-- end -->\ntext\n<!-- table b -->\n| get | 7 | failed |  |  |\n<!-- end -->";
        fs::write(&file, format!("<!-- table a -->\nold\n{other}")).unwrap();
        let row = "| put | 30 | 10 | 3.00 | 2.0 to 9.0 |\n";
        let page = Page(file.path()).replace("a", row).unwrap();
        assert_eq!(page, format!("<!-- table a -->\n\n{row}\n{other}"));
        let ratio = Ratio { label: "a: put".into(), value: 3.0, lowest: 2.0, highest: 9.0 };
        assert_eq!(ratios(&page), [ratio]);
    }

    #[test]
    fn a_table_needs_its_own_end_marker() {
        assert!(place_of("a", "<!-- table a -->\ntext\n<!-- table b -->\n<!-- end -->").is_err());
    }
}
