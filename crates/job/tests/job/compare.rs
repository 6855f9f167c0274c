//! Compares jobs with the sequential reference implementation, on edge-case input.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use atoll_job::{Job, JobError, LocalOptions, SplitSize, local, run_local};

/// Runs a job without an output folder, cut into tiny splits and with little memory, so that every
/// task writes several runs.
fn run(job: &Job, plain: bool) -> Result<Vec<u8>, JobError> {
    let split = (!job.whole_files).then_some(SplitSize::Bytes(3_000));
    let options = LocalOptions { slots: 2, memory: 1 << 16, split, plain };
    let mut output = Vec::new();
    run_local(job, &job.functions()?, &options, &Arc::default(), &mut output)?;
    Ok(output)
}

fn assert_same(job: &Job) {
    let (fast, plain) = (run(job, false), run(job, true));
    let (fast, plain) = (fast.expect("the job runs"), plain.expect("the job runs"));
    if fast != plain {
        let lines = |text: &[u8]| {
            text.split_inclusive(|b| *b == b'\n').map(<[u8]>::to_vec).collect::<Vec<_>>()
        };
        let (fast, plain) = (lines(&fast), lines(&plain));
        let at = fast.iter().zip(&plain).take_while(|(a, b)| a == b).count();
        let show =
            |lines: &[Vec<u8>]| lines.get(at).map(|l| String::from_utf8_lossy(l).into_owned());
        panic!("{:?}: line {at} is {:?}, not {:?}", job.work, show(&fast), show(&plain));
    }
}

/// A folder with files that are not UTF-8, have long lines, CRLF, no final newline, no content, and
/// one key with most of the lines.
fn awkward(folder: &Path) {
    let mut rng = atoll_base::Rng::new(23);
    let mut bytes = |len: usize| -> Vec<u8> { (0..len).map(|_| rng.below(256) as u8).collect() };
    fs::write(folder.join("a-binary"), bytes(20_000)).expect("a file");
    fs::write(folder.join("b-empty"), "").expect("a file");
    let long = [vec![b'x'; 50_000], b" y\n".to_vec(), vec![b'x'; 50_000]].concat();
    fs::write(folder.join("c-long"), long).expect("a file");
    fs::write(folder.join("d-crlf"), "one\ttwo\r\n\r\none\r\n \ttwo\r\nthree".repeat(40))
        .expect("a file");
    let skewed: String = (0..3_000)
        .map(|n| if n % 10 == 0 { format!("key{}\t{n}\n", n % 700) } else { "most\t1\n".into() })
        .collect();
    fs::write(folder.join("e-skewed"), skewed).expect("a file");
    fs::write(folder.join("f-newlines"), "\n".repeat(5_000)).expect("a file");
}

#[test]
fn every_built_in_job_equals_the_sequential_program() {
    let dir = tempfile::tempdir().unwrap();
    awkward(dir.path());
    for name in
        ["wordcount", "index", "sort", "count", "distinct", "top:7", "grep:(?-u)[\\x80-\\xff]o"]
    {
        let job = Job::new(name).folder(dir.path()).input("*").option("as-is", "");
        assert_same(&job);
        if !name.starts_with("top") {
            assert_same(&job.clone().parts(5));
        }
        assert_same(&job.whole_files());
    }
    assert_same(&Job::new("sum").folder(dir.path()).input("e-skewed").parts(3));
    let join = Job::new("join").folder(dir.path()).input("d-crlf").input("e-skewed");
    assert_same(&join.option("as-is", ""));
    assert_same(&Job::new("join").folder(dir.path()).input("e-skewed").input("e-skewed").parts(2));
}

#[test]
fn own_functions_run_with_any_cut_of_the_input() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("in"), "b 1\na 2\nb 3\n").unwrap();
    let job = Job::new("own").folder(dir.path()).input("in").output("out");
    let done = local(
        &job,
        |record, emit| emit.pair(&record.line[..1], &record.line[2..]),
        |key, values, out| {
            let mut joined = Vec::new();
            while let Some(value) = values.next_value()? {
                joined.extend_from_slice(value);
            }
            out.line(&[key, &joined])
        },
    );
    assert_eq!(done.unwrap().parts.len(), 1);
    let output = fs::read_to_string(dir.path().join("out/part-00000")).unwrap();
    assert_eq!(output, "a\t2\nb\t13\n");
    let error = local(&job, |_, _| Ok(()), |_, _, _| Ok(())).unwrap_err().to_string();
    assert!(error.ends_with("out is not empty"), "{error}");
}

#[test]
fn programs_equal_the_sequential_program() {
    let dir = tempfile::tempdir().unwrap();
    awkward(dir.path());
    fs::write(dir.path().join("map.sh"), "#!/bin/sh\ntr -d '\\r' | cut -c1-3\n").unwrap();
    let job = |map: &str, reduce: Option<&str>| {
        let job = Job::programs(map, reduce).folder(dir.path()).input("[d-e]*").whole_files();
        job.with_named_files().unwrap()
    };
    assert_same(&job("./map.sh", Some("uniq -c")));
    assert_same(&job("./map.sh", Some("count")));
    assert_same(&job("./map.sh", None));
    assert_same(&job("words", Some("wc -l")));
    let output = run(&job("cat", Some("head -n 1")), false).unwrap();
    assert_eq!(output, b"\n", "a program need not read all of its input");
}

#[test]
fn bad_records_are_found_left_out_and_listed() {
    let dir = tempfile::tempdir().unwrap();
    let text: String =
        (0..1_000).map(|n| format!("k\t{}\n", if n == 700 { "x" } else { "1" })).collect();
    fs::write(dir.path().join("in"), text).unwrap();
    // Fails on the line with `x`, like a program that cannot parse it.
    let program = "awk '$2 == \"x\" { exit 1 } { print }'";
    for (number, job) in
        [Job::new("sum"), Job::programs(program, Some("sum"))].into_iter().enumerate()
    {
        let output = format!("out{number}");
        let job = job.folder(dir.path()).input("in").output(&output).skip_bad(1);
        let options = LocalOptions::default();
        let functions = job.functions().unwrap();
        run_local(&job, &functions, &options, &Arc::default(), &mut std::io::sink()).unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join(&output).join(name)).unwrap();
        assert_eq!(read("part-00000"), "k\t999\n");
        let success = read("_SUCCESS");
        assert!(success.contains("bad record in in at byte 2800: "), "{success}");
    }
}

#[test]
fn errors_name_the_file_and_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("in"), "a\t1\na\tmany\n").unwrap();
    let error = |job: Job| run(&job.folder(dir.path()).input("in"), false).unwrap_err().to_string();
    assert_eq!(
        error(Job::new("sum")),
        "m0 failed: bad record in in at byte 4: the value \"many\" is not a number like \
         12 or -1234.5; --skip-bad N leaves out up to N bad records"
    );
    let programs = Job::programs("echo broken >&2; exit 3", Some("sum"));
    assert_eq!(
        error(programs),
        "m0 failed: echo broken >&2; exit 3 exited with 3: broken (input in)"
    );
    assert!(error(Job::new("wordcont")).starts_with("job refused: no built-in job is named"));
    assert!(error(Job::new("grep:(")).starts_with("job refused: grep:(: "));
    assert_eq!(error(Job::new("join")), "job refused: the function needs 2 inputs, 1 are given");
}

#[test]
fn lines_of_megabytes_and_empty_input_are_handled() {
    let dir = tempfile::tempdir().unwrap();
    let long = "x".repeat(3 << 20);
    fs::write(dir.path().join("long"), format!("z\n{long}\na")).unwrap();
    fs::write(dir.path().join("empty"), "").unwrap();
    let job = |name, input| Job::new(name).folder(dir.path()).input(input).whole_files();
    assert!(run(&job("sort", "*"), false).unwrap() == format!("a\n{long}\nz\n").as_bytes());
    let counts = format!("a\t1\n{long}\t1\nz\t1\n");
    assert!(run(&job("wordcount", "*"), false).unwrap() == counts.as_bytes());
    assert_eq!(run(&job("sort", "empty"), false).unwrap(), b"");
    let unterminated = Job::programs("printf x", None).folder(dir.path()).input("*");
    assert_eq!(run(&unterminated.whole_files(), false).unwrap(), b"x\nx\n");
}

#[test]
fn combiner_shrinks_the_pairs_of_each_map() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("1"), "b a ".repeat(9_000)).unwrap();
    fs::write(dir.path().join("2"), "a").unwrap();
    let job = Job::programs("words", Some("cat")).folder(dir.path()).input("*").whole_files();
    let combine = Some(r#"awk '{ n[$1] += $2 } END { for (k in n) print k "\t" n[k] }'"#.into());
    assert_eq!(run(&Job { combine, ..job }, false).unwrap(), b"a\t9000\na\t1\nb\t9000\n");
}

#[test]
fn part_fields_keep_groups_together_and_key_fields_sort_them() {
    let dir = tempfile::tempdir().unwrap();
    let line = |n: u32| format!("user{}\t{:04}\tx\n", n / 1_000, 9_999 - n);
    fs::write(dir.path().join("in"), (0..3_000).map(line).collect::<String>()).unwrap();
    let first_per_user = Job::programs("pairs", Some("awk '!seen[$1]++'")).parts(8);
    let job = Job { key_fields: 2, ..first_per_user.folder(dir.path()).input("in") };
    let expected = b"user0\t9000\tx\nuser1\t8000\tx\nuser2\t7000\tx\n";
    assert_eq!(run(&job, true).unwrap(), expected);
    assert_ne!(run(&job, false).unwrap(), expected, "a user is cut into several parts");
    assert_eq!(run(&Job { part_fields: Some(1), ..job.clone() }, false).unwrap(), expected);
    assert!(matches!(run(&Job { part_fields: Some(3), ..job }, false), Err(JobError::Refused(_))));
}

#[cfg(feature = "wasm")]
fn wasm_job(folder: &Path, code: &str, reduce: Option<&str>) -> Job {
    let files = vec![("f.wat".to_owned(), code.to_owned().into())];
    Job { files, ..Job::programs("f.wat", reduce).folder(folder).input("*") }
}

#[cfg(feature = "wasm")]
#[test]
fn wasm_functions_equal_the_built_in_ones() {
    let dir = tempfile::tempdir().unwrap();
    awkward(dir.path());
    let job = |reduce| {
        wasm_job(dir.path(), include_str!("../../examples/words.wat"), reduce).option("as-is", "")
    };
    for (reduce, built_in) in [("sum", "sum"), ("f.wat", "cat")] {
        let built_in = Job::programs("words", Some(built_in)).folder(dir.path()).input("*");
        let built_in = built_in.option("as-is", "");
        let job = job(Some(reduce)).whole_files();
        assert!(run(&job, false).unwrap() == run(&built_in, true).unwrap(), "{reduce}");
        assert_same(&job);
    }
    let (job, progress, mut words) = (job(None), Arc::default(), Vec::new());
    let functions = job.functions().unwrap();
    let done = run_local(&job, &functions, &LocalOptions::default(), &progress, &mut words);
    assert!(words == run(&job, true).unwrap());
    assert_eq!(progress.report().counters["words,all"], done.unwrap().parts[0].lines as i64);
    assert!(!functions.runs_commands());
}

#[cfg(feature = "wasm")]
#[test]
fn faulty_wasm_modules_fail_with_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("in"), "x\n").unwrap();
    let module = |pages: u32, body: &str| {
        format!(
            r#"(module (import "atoll" "emit" (func $emit (param i32 i32)))
                (memory (export "memory") {pages})
                (func (export "alloc") (param i32) (result i32) i32.const 0)
                (func (export "map") (param i32 i32) {body}))"#
        )
    };
    for (code, cause) in [
        (module(1, "unreachable"), "unreachable"),
        (module(1, "(loop br 0)"), "fuel"),
        (module(1, "(call $emit (i32.const -1) (i32.const 9))"), "outside of its memory"),
        (module(1, "(call $emit (i32.const 0) (i32.const 9))"), "truncated pair (input in)"),
        (module(4_097, ""), "limiter"),
        (module(1, "").replace("atoll", "wasi"), "unknown import wasi.emit"),
        ("(module)".to_owned(), "no export `memory`"),
        ("\0asm".to_owned(), "job refused"),
    ] {
        let error = run(&wasm_job(dir.path(), &code, None), false).unwrap_err().to_string();
        assert!(error.contains("f.wat") && error.contains(cause), "{cause}: {error}");
    }
    // These 16 million rounds took nearly all the fuel of a call in 0.5.0.
    let round = "(local.tee 1 (i32.add (local.get 1) (i32.const 1)))";
    let long = format!("(loop (br_if 0 (i32.lt_u {round} (i32.const 16000000))))");
    assert_eq!(run(&wasm_job(dir.path(), &module(1, &long), None), false).unwrap(), b"");
    let skipping = wasm_job(dir.path(), &module(1, "unreachable"), None).skip_bad(1);
    assert_eq!(run(&skipping, false).unwrap(), b"");
}

#[test]
fn compressed_files_are_read_whole_or_fail_with_their_name() {
    // `yes a b | head -n 40000 | zstd`, and 100 such lines by gzip.
    let zstd: &[u8] = b"\x28\xb5\x2f\xfd\x04\x58\x64\x00\x00\x20\x61\x20\x62\x0a\x01\x00\xf9\xff\
        \xe7\x8e\x08\x45\x00\x00\x08\x61\x01\x00\xfc\xf0\x0e\x84\xfe\xde\xfe\xe4";
    let gzip: &[u8] = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\x03\x4b\x54\x48\xe2\x4a\x1c\xc5\x83\
        \x06\x03\x00\x14\xc1\x62\x14\x90\x01\x00\x00";
    let skippable = b"\x50\x2a\x4d\x18\x02\0\0\0..";
    let count = |name: &str, bytes: &[u8]| {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(name), bytes).unwrap();
        run(&Job::new("count").folder(dir.path()).input(name), false)
    };
    assert_eq!(count("in.zst", &[zstd, skippable, zstd].concat()).unwrap(), b"a b\t80000\n");
    assert_eq!(count("in.gz", &gzip.repeat(2)).unwrap(), b"a b\t200\n");
    for (name, good) in [("in.zst", zstd), ("in.gz", gzip)] {
        let expected = count(name, good).unwrap();
        for at in 1..good.len() {
            assert!(count(name, &good[..at]).unwrap_err().to_string().contains(name));
            match count(name, &[&good[..at], &[good[at] ^ 0x81], &good[at + 1..]].concat()) {
                Ok(output) => assert_eq!(output, expected, "byte {at} of {name}"),
                Err(error) => assert!(error.to_string().contains(name), "{error}"),
            }
        }
    }
    let window_of_1_gib = [&zstd[..5], b"\xa0", &zstd[6..]].concat();
    assert!(count("in.zst", &window_of_1_gib).is_err());
}
