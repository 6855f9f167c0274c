//! Refuses the jobs that a cluster of an older format would misunderstand. Each check can go once
//! every supported format has its feature.

use atoll_base::{ClusterFormat, Failure, Feature};
use atoll_job::{Functions, InputFile, Job};

pub(super) fn check_job(job: &Job, format: ClusterFormat) -> Result<(), Failure> {
    if job.urls().next().is_some() {
        format.require_feature(Feature::JobsOnS3)?;
    }
    if job.has_options() {
        format.require_feature(Feature::JobOptions)?;
    }
    if job.has_option("quotes", "database") {
        format.require_feature(Feature::DatabaseQuotes)?;
    }
    Ok(())
}

/// Older builds would read these files as plain text.
pub(super) fn check_files(
    job: &Job,
    functions: &Functions,
    files: &[InputFile],
    format: ClusterFormat,
) -> Result<(), Failure> {
    if !format.has(Feature::ConvertedJobInputs)
        && let Some(file) = job.converted_by_content(files)
    {
        let what = format!("compressed or UTF-16 files such as {}", file.name);
        format.require(Feature::ConvertedJobInputs.format(), &what)?;
    }
    if !format.has(Feature::ZlibJobInputs)
        && let Some(file) = functions.zlib_file(job, files)
    {
        let what = format!("zlib files such as {}", file.name);
        format.require(Feature::ZlibJobInputs.format(), &what)?;
    }
    Ok(())
}
