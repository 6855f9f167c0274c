//! The flags of tasks.

use anyhow::{Context, Result};

/// The value of each of the flags `names`, written as `--name number` or `--name=number`.
pub(crate) fn numbers<const N: usize>(
    arguments: &[String],
    names: [&str; N],
) -> Result<[Option<u64>; N]> {
    let mut values = [None; N];
    let mut words = arguments.iter().flat_map(|it| it.splitn(2, '='));
    while let Some(name) = words.next() {
        let known = names.iter().position(|it| *it == name);
        let at =
            known.with_context(|| format!("this task takes {}, not {name}", names.join(", ")))?;
        let text = words.next().with_context(|| format!("{name} needs a number"))?;
        values[at] = Some(text.parse().with_context(|| format!("{name} {text}: not a number"))?);
    }
    Ok(values)
}
