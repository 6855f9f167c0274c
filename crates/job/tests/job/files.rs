//! Jobs over files as other programs write them.

use std::fs;
use std::sync::Arc;

use atoll_job::{InputWarnings, Job, LocalOptions, SplitSize, run_local};
use tempfile::TempDir;

fn folder(files: &[(&str, &[u8])]) -> TempDir {
    let dir = tempfile::tempdir().expect("a folder");
    for (name, bytes) in files {
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
        fs::write(path, bytes).expect("a file");
    }
    dir
}

/// The output with tiny splits, which must be that of the sequential program; or the error.
fn run(dir: &TempDir, job: Job) -> Result<String, String> {
    let job = job.folder(dir.path());
    let run = |plain| {
        let size = if job.functions()?.runs_commands() { 1 << 20 } else { 2 };
        let split = Some(SplitSize::Bytes(size));
        let (options, mut output) =
            (LocalOptions { slots: 1, memory: 1 << 16, split, plain }, vec![]);
        run_local(&job, &job.functions()?, &options, &Arc::default(), &mut output)?;
        Ok(String::from_utf8(output).expect("text"))
    };
    let output = run(false).map_err(|error: atoll_job::JobError| error.to_string())?;
    assert_eq!(run(true).expect("the sequential program runs"), output);
    Ok(output)
}

#[track_caller]
fn assert_fails(result: Result<String, String>, cause: &str) {
    let error = result.expect_err("it fails");
    assert!(error.contains(cause), "{error}");
}

#[test]
fn compression_and_encoding_are_recognized_by_content() {
    let gzip = b"\x1f\x8b\x08\0\0\0\0\0\0\x03\x4b\xe4\x4a\xe2\x02\0\x97\x2a\x57\x18\x04\0\0\0";
    let dir = folder(&[
        ("in/A.GZ", gzip),
        ("in/rotated.1", gzip),
        ("in/marked", b"\xef\xbb\xbfa\nb\n"),
        ("in/only-a-mark", b"\xef\xbb\xbf"),
        ("in/wide", b"\xff\xfea\0\r\0\n\0b\0"),
        ("book.xlsx", b"PK\x03\x04...."),
    ]);
    assert_eq!(run(&dir, Job::new("count").input("in")).unwrap(), "a\t4\nb\t4\n");
    assert_fails(
        run(&dir, Job::new("count").input("*.xlsx")),
        "book.xlsx failed: the input is a zip",
    );
}

#[test]
fn functions_get_lines_without_carriage_returns() {
    let dir = folder(&[("unix", b"a\n"), ("windows", b"a\r\na\r")]);
    for map in [r#"awk '{ print $1 "\t1" }'"#, "lines"] {
        assert_eq!(run(&dir, Job::programs(map, Some("count")).input("*")).unwrap(), "a\t3\n");
    }
    assert_eq!(run(&dir, Job::new("sort").input("*")).unwrap(), "a\na\r\na\r\n", "as sort(1)");
}

#[test]
fn a_new_volume_is_an_empty_output_folder() {
    let dir = folder(&[("in", b"a\n"), ("out/lost+found/#12", b"x")]);
    let job = Job::new("count").folder(dir.path()).input("in").output("out");
    let (functions, options) = (job.functions().unwrap(), LocalOptions::default());
    let run = || run_local(&job, &functions, &options, &Arc::default(), &mut Vec::new());
    run().unwrap();
    assert!(run().unwrap_err().to_string().ends_with("out is not empty"));
    let entries = fs::read_dir(dir.path().join("out")).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["_SUCCESS", "lost+found", "part-00000"]);
    assert_eq!(fs::read(dir.path().join("out/part-00000")).unwrap(), b"a\t1\n");
}

#[test]
fn wildcards_leave_out_markers() {
    let dir = folder(&[
        ("_out/part-0", b"a\n"),
        ("_out/day/part-1", b"b\n"),
        ("_out/_SUCCESS", b"job\n"),
        ("_out/_temporary/part-2", b"c\n"),
        ("_out/lost+found/#12", b"d\n"),
    ]);
    let read = |inputs: &[&str]| {
        run(&dir, inputs.iter().fold(Job::new("sort"), |job, input| job.input(*input))).unwrap()
    };
    for input in ["_out", "_out/*", "_out/**", "_o*/**/part-?", "_out/{part-0,{day,night}/*}"] {
        assert_eq!(read(&[input]), "a\nb\n", "{input}");
    }
    assert_eq!(read(&["_out/_SUCCESS", "_out/part-0"]), "a\n", "as a shell expands it");
    assert_eq!(read(&["_out/_*"]), "c\njob\n");
}

#[test]
fn sum_adds_decimals_exactly() {
    let dir = folder(&[
        ("in", b"tea\t1\ntea\t0.10\n\ntea\t 0.21\r\nt\t-1e-3\ntea\t1200.0\n\t\nn\t7\n"),
        ("wide", b"a\t1234.500000000000000001\na\t9223372036854775808\n"),
        ("huge", b"a\t1e38\na\t0.1\n"),
        ("comma", b"a\t1,5\n"),
    ]);
    let sum = |input| run(&dir, Job::new("sum").input(input));
    assert_eq!(sum("in").unwrap(), "n\t7\nt\t-0.001\ntea\t1201.31\n");
    assert_eq!(sum("wide").unwrap(), "a\t9223372036854777042.500000000000000001\n");
    assert_fails(sum("huge"), "the sum of \"a\" has over 38 digits");
    assert_fails(sum("comma"), "\"1,5\" has a comma");

    // One task, whose table fills up before and after its first decimal.
    let line =
        |n: u32| format!("{}\t{}\n", n % 5_000, ["1", "1", "0.1", "0.25"][n as usize / 5_000]);
    fs::write(dir.path().join("many"), (0..20_000).map(line).collect::<String>()).unwrap();
    let output = run(&dir, Job::programs("cat", Some("sum")).input("many").whole_files()).unwrap();
    assert_eq!(output.lines().filter(|line| line.ends_with("\t2.35")).count(), 5_000);
}

#[test]
fn options_set_the_environment_and_the_tab_of_commands() {
    let dir = folder(&[("in", b"a\n")]);
    let job = Job::programs("echo $A ${CARGO_PKG_NAME-none} ${PATH+path}", None).input("in");
    assert_eq!(run(&dir, job.clone().option("env", "A=b=c")).unwrap(), "b=c atoll-job path\n");
    assert_eq!(run(&dir, job.clone().option("clean-env", "")).unwrap(), "none path\n");
    assert_fails(run(&dir, job.clone().option("env", "A")), "expected NAME=VALUE");
    assert_fails(run(&dir, job.option("colour", "red")), "there is no option colour");
    let job = Job::programs("cat", Some("cat")).input("in");
    assert_eq!(run(&dir, job.clone()).unwrap(), "a\n");
    assert_eq!(run(&dir, job.option("reduce-tab", "")).unwrap(), "a\t\n");
}

#[test]
fn commands_find_the_files_that_they_name_or_are_given() {
    let dir = folder(&[
        ("in", b"the\ncat\n"),
        ("stop.txt", b"the\n"),
        ("my words", b"dog\n"),
        ("lib/__init__.py", b"module\n"),
    ]);
    let job = |map| Job::programs(map, None).folder(dir.path()).input("in");
    let named = |map| run(&dir, job(map).with_named_files().unwrap()).unwrap();
    assert_eq!(named("grep -v --file=stop.txt|sort"), "cat\n");
    assert_eq!(named("cat 'my words' - <stop.txt"), "dog\nthe\n");
    for path in ["lib", "lib/", dir.path().join("lib").to_str().unwrap()] {
        assert_eq!(run(&dir, job("cat lib/*").with_file(path).unwrap()).unwrap(), "module\n");
    }
    assert!(job("cat").with_file("absent").unwrap_err().to_string().contains("absent"));
}

#[test]
fn a_background_process_is_awaited_only_while_it_has_the_output() {
    let dir = folder(&[("in", b"a\n")]);
    let job = |map| Job::programs(map, None).input("in");
    assert_eq!(run(&dir, job("tail -f /dev/null >/dev/null & cat")).unwrap(), "a\n");
    assert_eq!(run(&dir, job("echo late &")).unwrap(), "late\n");
}

#[test]
fn tables_and_json_are_read_by_the_names_of_their_fields() {
    let dir = folder(&[
        ("sales/1.csv", b"\xef\xbb\xbfName;Note;Amount\r\nanna;\"two\r\nlines\";1.50\r\n;;2\r\n"),
        ("sales/2", b"{\"amount\":0.25,\"name\":\"anna\",\"note\":\"\"}\n"),
        ("sales/3.csv", b"\xef\xbb\xbf\r\n"),
        ("sales/4.csv.gz", b"\x1f\x8b\x08\0\0\0\0\0\0\x03\x03\0\0\0\0\0\0\0\0\0"),
        ("towns.csv", b"who,town\nanna,K\xf6ln\n"),
        ("bad.csv", b"key,other,value\na,x,1\na,y,many\na,1,2,3\na,z,2\n"),
    ]);
    let by_name = |name| Job::new(name).input("sales").option("key", "name");
    assert_eq!(run(&dir, by_name("sum").option("value", "amount")).unwrap(), "\t2\nanna\t1.75\n");
    assert_eq!(run(&dir, by_name("count")).unwrap(), "\t1\nanna\t2\n");
    assert_fails(run(&dir, by_name("sum")), "there is no column \"value\"");
    assert_fails(run(&dir, by_name("count").option("key", "x")), "2 times for 1 inputs");

    let join = Job::new("join").input("towns.csv").input("sales/1.csv");
    let join = join.option("key", "who").option("key", "name");
    let join = join.option("value", "town").option("value", "note");
    assert_fails(run(&dir, join.clone()), "--encoding windows-1252");
    fs::write(dir.path().join("towns.csv"), "who,town\nanna,Köln\n").unwrap();
    assert_eq!(run(&dir, join).unwrap(), "anna\tKöln\ttwo\\r\\nlines\n");

    let bad = Job::new("sum").input("bad.csv").option("format", "csv");
    assert_fails(run(&dir, bad.clone()), "in bad.csv at byte 31: line 4: values in the row: 4");
    assert_fails(run(&dir, bad.clone().skip_bad(1)), "at byte 22: line 3: the value \"many\"");
    let (job, mut output) = (bad.folder(dir.path()).skip_bad(2), Vec::new());
    let (functions, options) = (job.functions().unwrap(), LocalOptions::default());
    run_local(&job, &functions, &options, &Arc::default(), &mut output).unwrap();
    assert_eq!(output, b"a\t3\n");
}

#[test]
fn a_table_that_is_read_as_lines_gets_a_warning() {
    let warnings = |job: Job, text: &str| {
        let dir = folder(&[("in", text.as_bytes())]);
        job.folder(dir.path()).input("in").warnings().concat()
    };
    for (text, cause) in [
        ("anna,1\nbert,2\n", "in seems to be a table with the separator ,"),
        ("anna;1,5\r\n", "separator ;"),
        ("{\"a\":1}\n", "JSON"),
        ("name\tamount\nanna\t1\n", "header"),
        ("a\rb\r", "CR alone"),
    ] {
        assert!(warnings(Job::new("count"), text).contains(cause), "{text}");
    }
    for text in ["", "a,b\t1\nc,d\t2\n", "a\nb\nc, d\n", "anna\tRome\nbert\tOslo\n"] {
        assert_eq!(warnings(Job::new("count"), text), "");
    }
    assert_eq!(warnings(Job::new("sort"), "a,1\n"), "");
    assert_eq!(warnings(Job::new("count").option("key", "a"), "a,b\n1,2\n"), "");
}

/// The warnings that the tasks of a job report.
fn warnings_of_tasks(dir: &TempDir, job: Job) -> Vec<String> {
    let (job, progress) = (job.folder(dir.path()).input("in"), Arc::default());
    assert_eq!(job.warnings(), [""; 0], "the start of the input shows nothing");
    let split = Some(SplitSize::Bytes(1 << 10));
    let options = LocalOptions { slots: 1, split, ..LocalOptions::default() };
    let functions = job.functions().expect("its functions");
    run_local(&job, &functions, &options, &progress, &mut Vec::new()).expect("a run");
    let warnings = InputWarnings::of_log(progress.report().log.iter().map(String::as_str));
    warnings.iter().map(|(_, text)| text.to_owned()).collect()
}

#[test]
fn join_matches_empty_keys_only_if_told_to() {
    let dir = folder(&[
        ("left", b"{\"key\":null,\"value\":1}\n{\"key\":null,\"value\":2}\n"),
        ("empty", b"{\"key\":\"\",\"value\":2}\n"),
        ("named", b"{\"key\":\"k\",\"value\":3}\n"),
        ("in", b"{\"key\":\"k\",\"value\":4}\n{\"key\":null,\"value\":5}\n{\"key\":\"\",\"value\":6}\n"),
    ]);
    let join = |first| Job::new("join").option("format", "jsonl").input(first);
    for (first, keys, lines) in [("left", "null keys", 2), ("empty", "empty keys", 1)] {
        assert_fails(run(&dir, join(first).input("in")), keys);
        let joined = run(&dir, join(first).input("in").option("as-is", "")).unwrap();
        assert_eq!(joined.lines().count(), lines);
    }
    assert_eq!(warnings_of_tasks(&dir, join("named")), [""; 0]);
}

#[test]
fn tasks_fail_for_a_later_file_that_they_would_misread() {
    let (text, binary) = (&b"a\t1\n"[..], b"\x01\0\xfe\n".repeat(1_000));
    let good = ["in/1", "in/2", "in/3", "in/4"].map(|name| (name, text));
    for (later, why) in [(&binary[..], "binary"), (b"a,1\nb,2\n", "a table")] {
        let dir = folder(&[&good[..], &[("in/5", later)]].concat());
        assert_fails(run(&dir, Job::new("count").input("in")), &format!("in/5 seems to be {why}"));
        assert_eq!(warnings_of_tasks(&dir, Job::new("count").option("as-is", "")), [""; 0]);
    }
}

#[test]
fn tasks_warn_about_a_record_at_the_end_of_a_table() {
    let table = format!("key,n\n{}\"C:\\\\a,b\",1\n", "a,1\n".repeat(50_000));
    let dir = folder(&[("in/spark.csv", table.as_bytes())]);
    let warnings = warnings_of_tasks(&dir, Job::new("distinct").option("key", "key"));
    let [warning] = &warnings[..] else { panic!("{warnings:?}") };
    assert!(warning.starts_with("in/spark.csv: line 50002: "), "{warning}");
    assert!(warning.contains("--quotes backslash"), "{warning}");
    // The tasks write more lines than a log keeps.
    let noisy = Job::programs("cat >/dev/null; seq 500 >&2", None).option("key", "key");
    assert_eq!(warnings_of_tasks(&dir, noisy), warnings);
}

#[test]
fn the_decimal_sign_of_a_table_is_an_option() {
    let dir =
        folder(&[("de", b"key;value\na;1.234,5\na;-0,25\n"), ("en", b"key;value\na;1,234\n")]);
    let sum = |input, sign| {
        run(&dir, Job::new("sum").input(input).option("key", "key").option("decimal", sign))
    };
    assert_eq!(sum("de", "comma").unwrap(), "a\t1234.25\n");
    assert_eq!(sum("en", "point").unwrap(), "a\t1234\n");
    assert_fails(sum("de", "point"), "\"1.234,5\" does not fit --decimal");
    let grouped = "key;value\na;1\u{202f}234,5\na;-2 000\na;1'000'000\n";
    fs::write(dir.path().join("fr"), grouped).unwrap();
    assert_eq!(sum("fr", "comma").unwrap(), "a\t999234.5\n");
    let copy = Job::programs("cat", None).input("fr").option("key", "key").option("value", "value");
    assert!(copy.has_option("key", "key") && !copy.has_option("key", "value"));
    let copied = run(&dir, copy.option("decimal", "comma")).unwrap();
    assert!(copied.contains("-2 000") && copied.contains("1'000'000"), "{copied}");
    for value in ["0.125", "1234.567", "12.34"] {
        fs::write(dir.path().join("de"), format!("key;value\na;{value}\n")).unwrap();
        assert_fails(sum("de", "comma"), "does not fit --decimal");
    }
}

#[test]
fn dots_that_may_group_thousands_get_a_warning() {
    let dir = folder(&[
        ("de", b"key;value\na;7\na;1.234\n"),
        ("en", b"key,value\na,1.234\n"),
        ("plain", b"key;value\na;0.125\na;1.25\n"),
    ]);
    let job = |input| Job::new("sum").folder(dir.path()).input(input).option("key", "key");
    let warnings = job("de").warnings().concat();
    assert!(warnings.contains("line 3: the dot in 1.234"), "{warnings}");
    for job in [job("de").option("decimal", "point"), job("en"), job("plain")] {
        assert_eq!(job.warnings().concat(), "");
    }
}

#[test]
fn a_command_can_get_the_bytes_of_a_file() {
    let dir = folder(&[("in.zip", b"PK\x03\x04\r\n")]);
    let job = Job::programs("cat", None).input("in.zip");
    assert_fails(run(&dir, job.clone()), "--encoding bytes");
    assert_eq!(run(&dir, job.option("encoding", "bytes")).unwrap(), "PK\x03\x04\r\n");
}

#[test]
fn files_of_hadoop_and_spark_are_read_or_refused() {
    let zlib = b"\x78\x9c\x4b\xe4\x4a\xe2\x02\x00\x02\x74\x00\xd8";
    let dir = folder(&[
        ("in/_c0=1/part-0.deflate", zlib),
        ("in/_c0=2/part-0.deflate", b"\x78\x9c\x03\0\0\0\0\x01"),
        ("in/merged", &zlib.repeat(2)),
        ("cut.deflate", &zlib[..9]),
        ("part-0.snappy", b"\0\0\0\x04\0\0\0\x06\x04\x0ca\nb\n"),
        ("unknown", b"\x01\0\xfe\n"),
    ]);
    let count = |input| run(&dir, Job::new("count").input(input));
    assert_eq!(count("in").unwrap(), "a\t3\nb\t3\n");
    assert_fails(count("cut.deflate"), "cut.deflate failed");
    assert_fails(count("part-0.snappy"), "hadoop fs -text");
    let unknown = Job::new("sort").folder(dir.path()).input("unknown");
    assert!(unknown.warnings().concat().contains("seems to be binary"));
    assert!(unknown.option("encoding", "bytes").warnings().is_empty());
}

#[test]
fn only_a_command_reads_a_tar_archive() {
    let dir = folder(&[("day.log", b"a\n")]);
    for (flags, name) in [("-cf", "logs.tar"), ("-czf", "logs.tar.gz")] {
        let mut tar = std::process::Command::new("tar");
        assert!(tar.args([flags, name, "day.log"]).current_dir(&dir).status().unwrap().success());
        assert_fails(run(&dir, Job::new("grep:a").input(name)), "a tar file, not text");
        let unpack = Job::programs("tar -xOf -", None).input(name).option("encoding", "bytes");
        assert_eq!(run(&dir, unpack.whole_files()).unwrap(), "a\n");
    }
}

#[test]
fn tables_of_spark_and_pandas_are_read_or_explained() {
    let dir = folder(&[
        ("spark.csv", b"key,n\n\"C:\\\\a,b\",1\n"),
        ("pandas.json", br#"{"key":{"0":"a","1":"b"}}"#),
    ]);
    let keys = |input| Job::new("distinct").folder(dir.path()).input(input).option("key", "key");
    assert!(keys("spark.csv").warnings().concat().contains("--quotes backslash"));
    let spark = keys("spark.csv").option("quotes", "backslash");
    assert!(spark.warnings().is_empty());
    assert_eq!(run(&dir, spark).unwrap(), "C:\\\\a,b\n", "one backslash, escaped in the line");
    assert_fails(run(&dir, keys("pandas.json").skip_bad(1)), "whole table");
}

#[test]
fn sum_leaves_out_the_missing_values_of_a_table() {
    let dir = folder(&[
        ("in/1.csv", b"key,value\na,12\na,\na,NULL\nb,\n"),
        (
            "in/2.jsonl",
            br#"{"key":"a","value":null} {"key":"a","value":NaN} {"key":"a","value":30}"#,
        ),
        ("lines", b"a\t12\na\t\n"),
    ]);
    let sum = Job::new("sum").input("in").option("key", "key");
    assert_eq!(run(&dir, sum).unwrap(), "a\t42\nb\t0\n");
    assert_fails(run(&dir, Job::new("sum").input("lines")), "--skip-bad N");
}

#[test]
fn map_tasks_are_limited() {
    let dir = folder(&[("in", &b"a\n".repeat(10_001))]);
    assert_fails(run(&dir, Job::new("wordcount").input("in")), "10001 map tasks; at most 10000");
}

#[test]
fn each_sorted_run_needs_64_kib_of_the_memory() {
    // A merge has at least 16 MiB, which is enough for 256 runs.
    let line = [&[b'x'; 64 << 10][..], b"\n"].concat();
    let dir = folder(&[("in", &line.repeat(257))]);
    let job = Job::new("distinct").input("in").folder(dir.path());
    let split = Some(SplitSize::Bytes(line.len() as u64));
    let options = LocalOptions { slots: 1, memory: 16 << 20, split, plain: false };
    let done =
        run_local(&job, &job.functions().unwrap(), &options, &Arc::default(), &mut Vec::new());
    assert_fails(done.map(|_| String::new()).map_err(|it| it.to_string()), "merging 257 runs");
}
