//! The rules for names of inputs that files and objects share.

use atoll_fs::disk::is_system_entry;

use crate::JobError;

/// Maximum input files of one job.
pub(super) const FILES_MAX: usize = 1_000_000;
/// Maximum patterns that the braces of one input stand for.
const ALTERNATIVES_MAX: usize = 10_000;

/// Whether a name is that of a file of Hadoop or the system, and not of data. Spark names the
/// folders of a partitioned table `COLUMN=VALUE`, and a column may be called `_c0`.
pub(super) fn is_marker(name: &str) -> bool {
    name.starts_with('_') && !name.contains('=') || is_system_entry(name.as_ref())
}

/// The patterns that one with `{a,b}` stands for.
pub(super) fn alternatives(input: &str) -> Result<Vec<String>, JobError> {
    let (mut open, mut done, mut count) = (vec![input.to_owned()], Vec::new(), 0);
    while let Some(pattern) = open.pop() {
        let innermost = pattern.split_once('}').and_then(|(start, after)| {
            start.rsplit_once('{').map(|(before, list)| (before, list, after))
        });
        let Some((before, list, after)) = innermost else {
            done.push(pattern);
            continue;
        };
        count += list.split(',').count();
        if count > ALTERNATIVES_MAX {
            let refused = format!("input {input} has over {ALTERNATIVES_MAX} alternatives");
            return Err(JobError::Refused(refused));
        }
        open.extend(list.split(',').map(|one| format!("{before}{one}{after}")));
    }
    Ok(done)
}
