//! The modules of all crates, without their tests, and the items that paths in them refer to.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use quote::ToTokens;
use syn::{Item, UseTree};

use crate::tree::Tree;

/// A crate's name and the modules below it, for example `atoll_client`, `rpc`, `call`.
pub(crate) type Path = Vec<String>;

/// Glob imports may form a cycle.
const IMPORT_DEPTH_MAX: usize = 8;

pub(crate) struct Modules(pub(crate) BTreeMap<Path, Module>);

pub(crate) struct Module {
    pub(crate) file: String,
    pub(crate) items: Vec<Item>,
    pub(crate) imports: Vec<Import>,
}

pub(crate) struct Import {
    /// The name in the importing module; `*` for all.
    pub(crate) name: String,
    pub(crate) path: Path,
}

impl Modules {
    pub(crate) fn parse(tree: &Tree) -> Result<Self> {
        let mut modules = BTreeMap::new();
        for (file, text) in tree.files() {
            let source = file.strip_circumfix("crates/", ".rs");
            let Some((name, rest)) = source.and_then(|it| it.split_once("/src/")) else { continue };
            let mut path = vec![format!("atoll_{}", name.replace('-', "_"))];
            let parts = rest.split('/').filter(|it| !["lib", "main", "mod"].contains(it));
            path.extend(parts.map(String::from));
            if path.iter().any(|part| part == "tests") {
                continue;
            }
            let items =
                syn::parse_file(text).with_context(|| format!("cannot parse {file}"))?.items;
            let mut imports = Vec::new();
            for item in &items {
                if let Item::Use(item) = item {
                    flatten(&item.tree, Vec::new(), &mut imports);
                }
            }
            let is_code = |item: &Item| declared(item).is_none_or(|name| name != "tests");
            let items = items.into_iter().filter(is_code).collect();
            modules.insert(path, Module { file: file.to_owned(), items, imports });
        }
        Ok(Self(modules))
    }

    /// Follows a path through imports to a module, or to a module and the name of an item in it.
    pub(crate) fn resolve(&self, from: &[String], path: &[String]) -> Option<Path> {
        self.follow(from, path, 0)
    }

    fn follow(&self, from: &[String], path: &[String], depth: usize) -> Option<Path> {
        let mut at = from.to_vec();
        for (number, name) in path.iter().enumerate() {
            match name.as_str() {
                _ if !self.0.contains_key(&at) => break,
                "crate" => at.truncate(1),
                "super" => at.truncate((at.len() - 1).max(1)),
                "self" => {}
                _ if number == 0 && name.starts_with("atoll_") => at = vec![name.clone()],
                _ => at = self.find(&at, name, depth, number + 1 == path.len())?,
            }
        }
        Some(at)
    }

    fn find(&self, at: &[String], name: &str, depth: usize, is_last: bool) -> Option<Path> {
        let module = self.0.get(at).filter(|_| depth < IMPORT_DEPTH_MAX)?;
        let own = [at, &[name.to_owned()]].concat();
        let is_declared = module.items.iter().filter_map(declared).any(|it| it == name);
        // A function may have the name of a module, and ends its path.
        if is_declared && !(is_last && self.0.contains_key(&own)) {
            return Some(own);
        }
        let target = |import: &Import| self.follow(at, &import.path, depth + 1);
        if let Some(import) = module.imports.iter().find(|it| it.name == name) {
            return target(import);
        }
        let mut globs = module.imports.iter().filter(|it| it.name == "*" && it.path[0] != name);
        // A macro may have declared it.
        let by_macro = module.items.iter().any(|item| {
            matches!(item, Item::Macro(it) if words(&it.mac.tokens).iter().any(|word| word == name))
        });
        let found = globs.find_map(|glob| self.find(&target(glob)?, name, depth + 1, is_last));
        found.or((is_declared || by_macro && name.starts_with(char::is_uppercase)).then_some(own))
    }

    /// The module that a resolved path is, or is in.
    pub(crate) fn owner<'a>(&self, path: &'a [String]) -> &'a [String] {
        if self.0.contains_key(path) { path } else { &path[..path.len() - 1] }
    }
}

/// The name that an item declares.
fn declared(item: &Item) -> Option<&syn::Ident> {
    Some(match item {
        Item::Const(it) => &it.ident,
        Item::Enum(it) => &it.ident,
        Item::Fn(it) => &it.sig.ident,
        Item::Mod(it) => &it.ident,
        Item::Static(it) => &it.ident,
        Item::Struct(it) => &it.ident,
        Item::Trait(it) => &it.ident,
        Item::Type(it) => &it.ident,
        _ => return None,
    })
}

pub(crate) fn names(path: &syn::Path) -> Path {
    path.segments.iter().map(|segment| segment.ident.to_string()).collect()
}

/// The identifiers in a piece of syntax.
fn words(syntax: &impl ToTokens) -> Vec<String> {
    let text = syntax.to_token_stream().to_string();
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty()).map(String::from).collect()
}

pub(crate) fn flatten(tree: &UseTree, mut path: Path, all: &mut Vec<Import>) {
    let (last, name) = match tree {
        UseTree::Path(it) => {
            path.push(it.ident.to_string());
            return flatten(&it.tree, path, all);
        }
        UseTree::Group(it) => {
            return it.items.iter().for_each(|it| flatten(it, path.clone(), all));
        }
        UseTree::Name(it) => (Some(&it.ident), None),
        UseTree::Rename(it) => (Some(&it.ident), Some(it.rename.to_string())),
        UseTree::Glob(_) => (None, Some("*".to_owned())),
    };
    path.extend(last.filter(|it| *it != "self").map(ToString::to_string));
    let name = name.or(path.last().cloned()).unwrap_or_default();
    all.push(Import { name, path });
}
