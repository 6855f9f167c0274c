//! Counts words with custom Rust functions, or runs a built-in job:
//!
//! ```text
//! cargo run --release -p atoll-job --example own -- own INPUT OUTPUT
//! cargo run --release -p atoll-job --example own -- wordcount INPUT OUTPUT
//! ```

use std::io;
use std::sync::Arc;

use atoll_job::{Done, Job, JobError, LocalOptions, local, run_local};

fn main() -> Result<(), JobError> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [name, input, output] = &args[..] else {
        return Err(JobError::Refused("expected: NAME INPUT OUTPUT".into()));
    };
    let job = Job::new(name).input(input).output(output);
    let done = if name == "own" { count_words(&job) } else { built_in(&job) }?;
    println!("{} map tasks, {} reduce tasks, {:?}", done.maps, done.reduces, done.parts);
    Ok(())
}

fn count_words(job: &Job) -> Result<Done, JobError> {
    local(
        job,
        |record, emit| {
            let mut words =
                record.line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
            words.try_for_each(|word| emit.pair(word, b""))
        },
        |word, values, out| {
            let mut count = 0;
            while values.next_value()?.is_some() {
                count += 1;
            }
            out.line(&[word, count.to_string().as_bytes()])
        },
    )
}

fn built_in(job: &Job) -> Result<Done, JobError> {
    let (functions, options) = (job.functions()?, LocalOptions::default());
    run_local(job, &functions, &options, &Arc::default(), &mut io::sink())
}
