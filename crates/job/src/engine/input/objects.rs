//! Expands `s3://` inputs to objects, by the rules for files.

use std::collections::BTreeMap;
use std::path::Path;

use atoll_fs::objects::{Object, ObjectStore};
use glob::{Pattern, PatternError};

use super::names::{FILES_MAX, alternatives, is_marker};
use crate::JobError;
use crate::split::InputFile;

impl InputFile {
    /// The object that it describes, if its name is a URL.
    pub(crate) fn object(&self) -> Object {
        Object { url: self.name.clone(), len: self.len, version: self.modified as u32 }
    }
}

/// The objects that an input names, sorted: one object, all below a folder, or those of a pattern.
pub(super) fn expand(
    store: &dyn ObjectStore,
    (number, input): (u32, &str),
    room: usize,
) -> Result<Vec<InputFile>, JobError> {
    if input.split('/').nth(2).is_some_and(|bucket| bucket.contains(['*', '?', '[', '{'])) {
        return Err(JobError::Refused(format!("input {input} must name one bucket")));
    }
    let mut found = Found { objects: BTreeMap::new(), room };
    // As for files, a name that exists is not a pattern.
    found.add_named(store, input)?;
    if found.objects.is_empty() {
        for pattern in alternatives(input)? {
            match pattern.find(['*', '?', '[']) {
                Some(wildcard) => found.add_pattern(store, &pattern, wildcard)?,
                None if pattern != input => found.add_named(store, &pattern)?,
                None => {}
            }
        }
    }
    let file = |Object { url, len, version }| InputFile {
        name: url,
        input: number,
        len,
        modified: version.into(),
    };
    Ok(found.objects.into_values().map(file).collect())
}

struct Found {
    objects: BTreeMap<String, Object>,
    room: usize,
}

impl Found {
    fn add(&mut self, object: Object) -> Result<(), JobError> {
        // The empty marker of a folder is listed without its slash, so it may have the same name.
        if object.len > 0 || !self.objects.contains_key(&object.url) {
            self.objects.insert(object.url.clone(), object);
        }
        if self.objects.len() > self.room {
            return Err(JobError::Refused(format!("the input has more than {FILES_MAX} files")));
        }
        Ok(())
    }

    /// Adds the object of this name, or else those in the folder of this name.
    fn add_named(&mut self, store: &dyn ObjectStore, url: &str) -> Result<(), JobError> {
        // With rights on a prefix only, a name that does not exist is denied.
        let (exact, before) = (store.find(url), self.objects.len());
        // Some tools mark a folder with an empty object of its name.
        if !matches!(exact, Ok(Some(Object { len: 1.., .. }))) {
            self.add_matches(store, url, &[])?;
        }
        match exact {
            Ok(Some(object)) if self.objects.len() == before => self.add(object),
            _ => Ok(()),
        }
    }

    /// Adds the matches of a pattern whose first wildcard is at this offset.
    fn add_pattern(
        &mut self,
        store: &dyn ObjectStore,
        pattern: &str,
        wildcard: usize,
    ) -> Result<(), JobError> {
        let (folder, below) = pattern.split_at(pattern[..wildcard].rfind('/').unwrap_or(0));
        let parts =
            parse(below).map_err(|error| JobError::Refused(format!("input {pattern}: {error}")))?;
        self.add_matches(store, folder, &parts)
    }

    fn add_matches(
        &mut self,
        store: &dyn ObjectStore,
        folder: &str,
        patterns: &[Pattern],
    ) -> Result<(), JobError> {
        let prefix = folder.trim_end_matches('/').len() + 1;
        for object in store.list(folder) {
            let object = object.map_err(JobError::io("list", Path::new(folder)))?;
            let names: Vec<&str> = object.url.get(prefix..).unwrap_or("").split('/').collect();
            if matches(patterns, &names) {
                self.add(object)?;
            }
        }
        Ok(())
    }
}

/// One pattern for each name of a path. A final slash asks for a folder.
fn parse(path: &str) -> Result<Vec<Pattern>, PatternError> {
    let names = path.split('/').filter(|name| !name.is_empty());
    names.chain(path.ends_with('/').then_some("*")).map(Pattern::new).collect()
}

/// Whether the patterns match a path or one of its folders. Only a pattern that spells out the
/// first character of a hidden name matches it.
fn matches(patterns: &[Pattern], names: &[&str]) -> bool {
    let is_hidden = |name: &str| name.starts_with('.') || is_marker(name);
    let Some((pattern, later)) = patterns.split_first() else {
        return !names.iter().any(|name| is_hidden(name));
    };
    let Some((name, below)) = names.split_first() else { return false };
    if pattern.as_str() == "**" {
        return matches(later, names) || !is_hidden(name) && matches(patterns, below);
    }
    let is_spelled = pattern.as_str().chars().next() == name.chars().next();
    pattern.matches(name) && (is_spelled || !is_hidden(name)) && matches(later, below)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_for_files() {
        let all = ["a.gz", "_SUCCESS", "day/b.gz", "day/.c.gz", "day/x/d.txt", "_tmp/e.gz"];
        let found = |pattern: &str| {
            let parts = parse(pattern).unwrap();
            let is_match = |it: &&str| matches(&parts, &it.split('/').collect::<Vec<_>>());
            all.into_iter().filter(is_match).collect::<Vec<_>>().join(" ")
        };
        for everything in ["", "*", "**", "**/*"] {
            assert_eq!(found(everything), "a.gz day/b.gz day/x/d.txt", "{everything}");
        }
        assert_eq!(found("*/"), "day/b.gz day/x/d.txt");
        assert_eq!(found("*.gz"), "a.gz");
        assert_eq!(found("**/*.gz"), "a.gz day/b.gz");
        assert_eq!(found("d?y/x"), "day/x/d.txt");
        assert_eq!(found("_t*/*"), "_tmp/e.gz");
    }
}
