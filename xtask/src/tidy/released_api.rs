//! The libraries still have all that the last release had, with the names that they re-export.
//!
//! An API is a set of lines, and each released line must still be there. An exhaustive type is one
//! line, so it can't grow. Types are compared by their names; what a macro declares, by name alone.
//!
//! A new public type must be able to grow, so it has a private field or is `#[non_exhaustive]`.

use std::collections::BTreeSet;

use quote::{ToTokens, quote};
use syn::{Attribute, FnArg, ImplItem, Item, Signature, Type, Visibility};

use super::Finding;
use crate::modules::{Modules, declared, is_hidden, names, words};
use crate::releases::LAST;

const LIBRARIES: [&str; 3] = ["atoll_client", "atoll_job", "atoll_raft"];

/// The released lines that have changed on purpose. `docs/versions.md` has the upgrade step of each.
const BREAKS: [&str; 3] = [
    "atoll_client::Copies: exactly One, Quorum, All",
    "atoll_client::Versions: exactly pub values : Vec < Bytes >, pub context : Context",
    "atoll_client::Written: exactly pub copies : u32, pub replicas : u32",
];

pub(super) fn check(released: &Modules, current: &Modules, found: &mut Vec<Finding>) {
    let api = |modules| {
        let mut lines = BTreeSet::new();
        for name in LIBRARIES {
            list_module(modules, &[name.to_owned()], name, &mut lines);
        }
        lines
    };
    let (released, current) = (api(released), api(current));
    for line in released.difference(&current).filter(|line| !BREAKS.contains(&line.as_str())) {
        let text = format!("{LAST} has `{line}`, which is changed or gone");
        found.push(Finding::new("released API", "crates", 0, text));
    }
    let exhaustive = current.iter().filter_map(|line| Some(line.split_once(": exactly ")?.0));
    for name in exhaustive.filter(|name| !released.contains(*name)) {
        let text = format!("the new type `{name}` could never grow: make it #[non_exhaustive]");
        found.push(Finding::new("released API", "crates", 0, text));
    }
}

fn list_module(modules: &Modules, at: &[String], shown: &str, lines: &mut BTreeSet<String>) {
    let Some(module) = modules.0.get(at) else { return };
    let is_shown = |item: &&Item| !matches!(item, Item::Mod(it) if is_hidden(&it.attrs));
    let own =
        module.items.iter().filter(is_shown).filter_map(declared).filter(|(_, it)| is_public(it));
    let mut public: Vec<String> = own.map(|(name, _)| name.to_string()).collect();
    for import in module.imports.iter().filter(|it| is_public(&it.visibility)) {
        match modules.resolve(at, &import.path) {
            Some(all) if import.name == "*" => list_module(modules, &all, shown, lines),
            _ => public.push(import.name.clone()),
        }
    }
    for name in public {
        let shown = format!("{shown}::{name}");
        match modules.resolve(at, &[name]) {
            Some(path) if modules.0.contains_key(&path) => {
                list_module(modules, &path, &shown, lines)
            }
            Some(path) => lines.extend(describe(modules, &path).map(|it| format!("{shown}: {it}"))),
            None => {}
        }
        lines.insert(shown);
    }
}

/// The declaration of an item, its traits and its public methods.
fn describe(modules: &Modules, path: &[String]) -> impl Iterator<Item = String> {
    let (name, mut lines) = (&path[path.len() - 1], Vec::new());
    let items = modules.0.get(modules.owner(path)).into_iter().flat_map(|it| &it.items);
    lines.extend(items.filter(|it| declared(it).is_some_and(|it| it.0 == name)).flat_map(shape));
    for (at, module) in modules.0.iter().filter(|(at, _)| at[0] == path[0]) {
        for item in &module.items {
            let Item::Impl(block) = item else { continue };
            let Type::Path(target) = &*block.self_ty else { continue };
            let target = names(&target.path);
            if target.last() != Some(name) || modules.resolve(at, &target).as_deref() != Some(path)
            {
                continue;
            }
            lines.extend(block.trait_.iter().map(|(it, _)| format!("impl {}", text(it))));
            lines.extend(block.items.iter().filter_map(|item| match item {
                ImplItem::Fn(it) if is_public(&it.vis) && !is_hidden(&it.attrs) => {
                    Some(signature(&it.sig))
                }
                ImplItem::Const(it) if is_public(&it.vis) => Some(format!("const {}", it.ident)),
                ImplItem::Type(it) => Some(text(it)),
                _ => None,
            }));
        }
    }
    lines.into_iter()
}

fn shape(item: &Item) -> Vec<String> {
    let (attributes, parts, is_closed) = match item {
        Item::Struct(it) => {
            let parts: Vec<_> =
                it.fields.iter().filter(|it| is_public(&it.vis)).map(text).collect();
            let is_closed = parts.len() == it.fields.len();
            (&it.attrs, parts, is_closed)
        }
        Item::Enum(it) => (&it.attrs, it.variants.iter().map(text).collect(), true),
        Item::Fn(it) => return vec![signature(&it.sig)],
        Item::Mod(it) => {
            let items = it.content.iter().flat_map(|(_, items)| items);
            let is_shown = |item: &&Item| declared(item).is_some_and(|it| is_public(it.1));
            return items.filter(is_shown).flat_map(shape).collect();
        }
        Item::Const(it) => return vec![text(&it.ty)],
        other => return vec![text(other)],
    };
    let named = |name| attributes.iter().filter(move |it: &&Attribute| it.path().is_ident(name));
    let is_exhaustive = is_closed && named("non_exhaustive").next().is_none();
    let derived = named("derive").flat_map(|it| words(it).split_off(1));
    let parts = if is_exhaustive { vec![format!("exactly {}", parts.join(", "))] } else { parts };
    derived.map(|name| format!("impl {name}")).chain(parts).collect()
}

/// Without the names of parameters.
fn signature(signature: &Signature) -> String {
    let Signature { asyncness, ident, generics, inputs, output, .. } = signature;
    let inputs = inputs.iter().map(|input| match input {
        // A caller sees no difference between `self` and `mut self`.
        FnArg::Receiver(it) => syn::Receiver { mutability: None, ..it.clone() }.to_token_stream(),
        FnArg::Typed(it) => it.ty.to_token_stream(),
    });
    let bounds = &generics.where_clause;
    text(&quote!(#asyncness fn #ident #generics (#(#inputs),*) #output #bounds))
}

/// Without attributes, comments, trailing commas and the modules in front of names.
fn text(syntax: &impl ToTokens) -> String {
    static LEFT_OUT: std::sync::LazyLock<regex::Regex> = std::sync::LazyLock::new(|| {
        regex::Regex::new(r#"# \[("(\\.|[^"\\])*"|[^"\]])*\] |\b[a-z_0-9]+ :: | ?,( ?[})>]|$)"#)
            .expect("the pattern is constant")
    });
    LEFT_OUT.replace_all(&syntax.to_token_stream().to_string(), "$3").into_owned()
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::Tree;

    const RELEASED: &str = "#[derive(Clone)] pub enum Code { A } \
        #[non_exhaustive] pub struct Options { pub a: u8 } impl Code { pub fn new(a: u8) {} }";

    fn breaks(from: &str, to: &str) -> bool {
        let parse = |base: &str| {
            let client = ("crates/client/src/lib.rs", "pub use atoll_base::*;");
            Modules::parse(&Tree::of(&[client, ("crates/base/src/lib.rs", base)])).unwrap()
        };
        let mut found = Vec::new();
        check(&parse(RELEASED), &parse(&RELEASED.replace(from, to)), &mut found);
        !found.is_empty()
    }

    #[test]
    fn changes_of_re_exported_types_are_found() {
        assert!(breaks("{ A }", "{ A, B }") && breaks("pub enum", "#[non_exhaustive] pub enum"));
        assert!(breaks("(a: u8)", "(a: u16)") && breaks("pub fn", "fn") && breaks("Clone", ""));
        assert!(!breaks("pub a: u8", "#[doc = \"]\"] pub a: u8, pub b: u8"));
        assert!(!breaks("(a: u8) {}", "(b: std::primitive::u8) {} pub fn more() {}"));
    }

    #[test]
    fn new_exhaustive_type_is_found() {
        let adding = |item: &str| breaks("impl Code", &format!("{item} impl Code"));
        assert!(adding("pub enum New { A }") && adding("pub struct New { pub a: u8 }"));
        assert!(!adding("#[non_exhaustive] pub enum New { A }") && !adding("enum New { A }"));
        assert!(!adding("pub struct New { pub a: u8, b: u8 }"));
    }
}
