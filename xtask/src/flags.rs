//! The flags of tasks.

use anyhow::{Context, Result};

/// The value of each of the flags `names`, written as `--name number` or `--name=number`.
pub(crate) fn numbers<const N: usize>(
    arguments: &[String],
    names: [&str; N],
) -> Result<[Option<u64>; N]> {
    let mut values = [None; N];
    for ((value, name), text) in values.iter_mut().zip(names).zip(texts(arguments, names)?) {
        let Some(text) = text else { continue };
        *value = Some(text.parse().with_context(|| format!("{name} {text}: not a number"))?);
    }
    Ok(values)
}

/// The value of each of the flags `names`, written as `--name text` or `--name=text`.
pub(crate) fn texts<'a, const N: usize>(
    arguments: &'a [String],
    names: [&str; N],
) -> Result<[Option<&'a str>; N]> {
    let mut values = [None; N];
    let mut words = arguments.iter().map(String::as_str);
    while let Some(word) = words.next() {
        let (name, text) = match word.split_once('=') {
            Some((name, text)) => (name, Some(text)),
            None => (word, words.next()),
        };
        let known = names.iter().position(|it| *it == name);
        let at =
            known.with_context(|| format!("this task takes {}, not {name}", names.join(", ")))?;
        values[at] = Some(text.with_context(|| format!("{name} needs a value"))?);
    }
    Ok(values)
}
