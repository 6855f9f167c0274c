//! `cargo x changed`: runs those steps of the gates that a change can break, and names the rest.

mod selection;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use self::selection::Selection;
use crate::gate::{self, Step};
use crate::tree::{Tree, git};
use crate::{flags, long_tests, quick_tests, report};

pub(crate) fn run(root: &Path, arguments: &[String]) -> Result<()> {
    let [since] = flags::texts(arguments, ["--since"])?;
    let base = base(root, since)?;
    let paths = changed_paths(root, &base)?;
    ensure!(!paths.is_empty(), "no file differs from commit {base:.8}: name another with --since");
    println!("== {} files differ from commit {base:.8}", paths.len());
    let selection = Selection::of(&Tree::load(root)?, &paths)?;
    let (selected, left_out): (Vec<Step>, Vec<Step>) =
        gate::all_steps().into_iter().partition(|step| selection.has(step));
    report_left_out(&selection, &left_out)?;
    for (name, step) in selected {
        gate::run_step(name, || match name {
            _ if name == gate::QUICK_TESTS.0 => {
                quick_tests::run_matching(root, &selection.quick_filterset())
            }
            _ if name == gate::PROCESS_TESTS.0 => {
                long_tests::run_processes_matching(root, &selection.process_filterset())
            }
            _ => step(root),
        })?;
    }
    Ok(())
}

/// The commit at which the current branch has left `since`, or else the main branch.
fn base(root: &Path, since: Option<&str>) -> Result<String> {
    let merge_base = |name: &str| git(root, &["merge-base", "HEAD", name]).ok();
    let base = match since {
        Some(name) => merge_base(name).with_context(|| format!("--since {name}: no such commit")),
        None => ["origin/main", "main"]
            .into_iter()
            .find_map(merge_base)
            .context("there is no branch `main`: name a commit with --since"),
    };
    Ok(base?.trim().to_owned())
}

/// The files that differ from `base`, committed or not. A moved file counts with both its names.
fn changed_paths(root: &Path, base: &str) -> Result<BTreeSet<String>> {
    let tracked = git(root, &["diff", "-z", "--name-only", "--no-renames", base, "--"])?;
    let new = git(root, &["ls-files", "-z", "--others", "--exclude-standard"])?;
    Ok(tracked.split_terminator('\0').chain(new.split_terminator('\0')).map(Into::into).collect())
}

fn report_left_out(selection: &Selection, steps: &[Step]) -> Result<()> {
    let mut left_out: Vec<String> = steps.iter().map(|(name, _)| (*name).to_owned()).collect();
    left_out.extend(selection.tests_left_out());
    if left_out.is_empty() {
        return Ok(());
    }
    report::add_notice(&format!("left out, which `.ci/run` runs:\n- {}", left_out.join("\n- ")))
}
