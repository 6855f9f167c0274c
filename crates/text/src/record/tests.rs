use std::io::{Cursor, Write as _};

use super::*;

const JSONL: FileFormat = FileFormat::Jsonl;
const CSV: FileFormat = FileFormat::Csv;
const TSV: FileFormat = FileFormat::Tsv;

fn fields(value: Option<&str>) -> Fields {
    let value = value.map(str::to_owned);
    let (quotes, spaces) = (None, None);
    Fields {
        key: "key".to_owned(),
        value,
        decode: None,
        quotes,
        spaces,
        allows_empty_keys: false,
        refuses_lone_values: false,
    }
}

/// Reads all keys and values as text, or returns the first error.
fn read_all(mut reader: RecordReader) -> Result<Vec<(String, String)>, String> {
    let text = |bytes: &[u8]| bytes.escape_ascii().to_string();
    let mut pairs = Vec::new();
    while let Some(pair) = reader.next_pair().map_err(|e| e.to_string())? {
        pairs.push((text(&pair.key), text(&pair.value)));
    }
    Ok(pairs)
}

fn read_with(
    bytes: &[u8],
    format: (FileFormat, Charset),
    fields: Fields,
) -> Result<Vec<(String, String)>, String> {
    let stream = Cursor::new(bytes.to_vec());
    RecordReader::of_stream(stream, format, fields).map_err(|e| e.to_string()).and_then(read_all)
}

fn read(bytes: &[u8], format: FileFormat) -> Result<Vec<(String, String)>, String> {
    read_with(bytes, (format, Charset::Detect), fields(Some("value")))
}

fn pairs(wanted: &[(&str, &str)]) -> Result<Vec<(String, String)>, String> {
    Ok(wanted.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect())
}

fn refused(bytes: &[u8], format: FileFormat, words: &[&str]) {
    let why = read(bytes, format).expect_err("it is refused");
    for word in words {
        assert!(why.contains(word), "{word:?} is missing in: {why}");
    }
}

#[test]
fn reader_resumes_after_any_record() {
    let json =
        "{\"key\":\"a\",\"value\":\"1\"}\n\n{\"key_base64\":\"/w==\",\"value\":{\"x\": 2}}\n";
    let list = "[{\"key\":\"a\",\"value\":1},\n {\"key\":\"b\",\"value\":2} , {\"key\":\"c\",\"value\":3}]";
    let csv = "key,value\na,1\n\"b\n\",\"2,ü\"\n\nc,3\n";
    let tsv = "value\tkey\n1\ta\n2\tb\n";
    let marked = format!("\u{feff}{csv}");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let files: [(&[u8], _); 6] = [
        (json.as_bytes(), JSONL),
        (list.as_bytes(), JSONL),
        (csv.as_bytes(), CSV),
        (tsv.as_bytes(), TSV),
        (marked.as_bytes(), CSV),
        (&utf16, CSV),
    ];
    for (bytes, format) in files {
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        file.write_all(bytes).expect("it is written");
        let open = |from| {
            let format = (format, Charset::Detect);
            RecordReader::open(
                file.reopen().expect("it exists"),
                format,
                fields(Some("value")),
                from,
            )
            .expect("it opens")
        };
        let all = |mut reader: RecordReader| -> Vec<Pair> {
            std::iter::from_fn(|| reader.next_pair().expect("it can be read")).collect()
        };
        let pairs = all(open(Position::START));
        assert!(pairs.len() >= 2, "{format:?}");
        for (i, pair) in pairs.iter().enumerate() {
            assert_eq!(all(open(pair.end)), pairs[i + 1..], "{format:?} from {:?}", pair.end);
        }
    }
}

#[test]
fn tables_of_spreadsheets_are_read() {
    let wanted = pairs(&[("a", "1,5"), ("b", "x y")]);
    let right = [
        "key,value\na,\"1,5\"\nb,x y\n",
        "key;value\na;1,5\nb;x y",
        "key\tvalue\r\na\t1,5\r\nb\tx y\r\n",
        "key,value\ra,\"1,5\"\rb,x y\r",
        "sep=;\nKey ;VALUE\na;1,5\n;\nb;x y\n;;\n\n  \n",
        "Stock of May\n\nkey,value,\na,\"1,5\",\nb,x y,\n,,\n",
        "\"value\",\"key\"\n\"1,5\",\"a\"\n\"x y\",\"b\"\n",
        "key, value\na, \"1,5\"\nb, x y\n",
        "no,key,value,note\n1,a,\"1,5\",\n2,b,x y\n",
    ];
    for text in right {
        assert_eq!(read(text.as_bytes(), CSV), wanted, "{text}");
    }
    refused(b"", CSV, &["empty"]);
    refused(b"id,value\n1,2\n", CSV, &["no column \"key\"", "id, value", "--key"]);
    refused(b"key;n\n1;2\n", CSV, &["no column \"value\"", "key, n"]);
    refused(b"from,May\nkey,value\na,1\n", CSV, &["line 2", "header"]);
    refused(b"key,value\na,1,5\n", CSV, &["line 2", "row: 3, in the header: 2"]);
    refused(b"key,value\na,1\nb\n", CSV, &["line 3", "row: 1, in the header: 2"]);
    refused(b"key,value\n,1\n", CSV, &["line 2", "key is empty"]);
    refused(b"key,value,value\na,1,2\n", CSV, &["column 2 or column 3"]);
    refused(b"key,value\na,1\n b,2\n", CSV, &["line 3", "\" b\"", "--spaces trim"]);
    let spaces = Some(Spaces::Trim);
    let trimmed = Fields { spaces, ..fields(Some("value")) };
    let found = read_with(b"key,value\n b, 2\n\" c\",3\n", (CSV, Charset::Detect), trimmed);
    assert_eq!(found, pairs(&[("b", "2"), (" c", "3")]));
}

#[test]
fn stray_quotes_never_merge_rows() {
    refused(
        b"key,value\nbed,\"1.4 m\ndesk,2 m\n",
        CSV,
        &["line 2", "never closed", "--quotes text"],
    );
    refused(b"key,value\nbed,\"1 m\ndesk,\"2 m\nx,y\n", CSV, &["line 2", "text follows the quote"]);
    let quotes = Some(Quotes::Text);
    let as_text = Fields { quotes, ..fields(Some("value")) };
    let found = read_with(b"key,value\nbed,\"1.4 m\nx,y\n", (CSV, Charset::Detect), as_text);
    assert_eq!(found, pairs(&[("bed", "\\\"1.4 m"), ("x", "y")]));

    let tsv = "key\tvalue\na\t5\"\nb\t\"5 inch\nc\t\"one\" and more\nd\t\"say \"\"hi\"\"\"\ne\t\"x\ty\"\n";
    let wanted = pairs(&[
        ("a", "5\\\""),
        ("b", "\\\"5 inch"),
        ("c", "\\\"one\\\" and more"),
        ("d", "say \\\"hi\\\""),
        ("e", "x\\ty"),
    ]);
    assert_eq!(read(tsv.as_bytes(), TSV), wanted);
    refused(
        b"key\tvalue\na\t\"one\"\n",
        TSV,
        &["line 2", "\"one\"", "--quotes text", "--quotes csv"],
    );
}

#[test]
fn rows_round_trip() {
    let mut rng = atoll_base::Rng::new(5);
    let parts = ["a", "\"", " ", ",", "\t", "\n", "\r", ";", "ü", "\"\"", "key"];
    let mut random = |least: u64| -> String {
        let count = least + rng.below(6);
        (0..count).map(|_| parts[rng.below(parts.len() as u64) as usize]).collect()
    };
    let mut wanted = Vec::new();
    while wanted.len() < 2_000 {
        wanted.push((random(1), random(0)));
    }
    for format in [CSV, TSV] {
        let mut bytes = Vec::new();
        write_row(&mut bytes, format, [b"key", b"value"]).expect("write to a Vec");
        for (key, value) in &wanted {
            write_row(&mut bytes, format, [key.as_bytes(), value.as_bytes()])
                .expect("write to a Vec");
        }
        let stream = Cursor::new(bytes);
        let format = (format, Charset::Detect);
        let mut reader =
            RecordReader::of_stream(stream, format, fields(Some("value"))).expect("it opens");
        for (key, value) in &wanted {
            let pair = reader.next_pair().expect("it is a row").expect("there are more");
            assert_eq!((&pair.key[..], &pair.value[..]), (key.as_bytes(), value.as_bytes()));
        }
        assert_eq!(reader.next_pair().expect("clean end of input"), None);
    }
}

#[test]
fn character_encodings_are_decoded() {
    let text = "key,value\nMüller,5 €\n";
    let wanted = read(text.as_bytes(), CSV);
    assert!(wanted.is_ok());
    let units = |mark: &str| format!("{mark}{text}").encode_utf16().collect::<Vec<u16>>();
    let little = |units: &[u16]| units.iter().flat_map(|u| u.to_le_bytes()).collect::<Vec<u8>>();
    let big: Vec<u8> = units("\u{feff}").iter().flat_map(|u| u.to_be_bytes()).collect();
    let marked = format!("\u{feff}{text}").into_bytes();
    for bytes in [marked, little(&units("\u{feff}")), big] {
        assert_eq!(read(&bytes, CSV), wanted);
    }
    refused(&little(&units("")), CSV, &["--encoding utf-16le"]);
    let legacy = b"key,value\nM\xfcller,5 \x80\n";
    refused(legacy, CSV, &["line 2", "M\\xfcller", "--encoding windows-1252"]);
    let read_as = |name: &str| {
        let charset = name.parse().expect("it is known");
        read_with(legacy, (CSV, charset), fields(Some("value")))
    };
    assert_eq!(read_as("windows-1252"), wanted);
    assert_eq!(read_as("bytes"), pairs(&[("M\\xfcller", "5 \\x80")]));
    assert!("latin-99".parse::<Charset>().is_err());
}

#[test]
fn json_values_are_stored_verbatim() {
    let wanted = pairs(&[
        ("price", "0.10"),
        ("number", "12345678901234567890123"),
        ("fields", "{\\\"z\\\": 1,\\\"a\\\":2}"),
        ("text", "a\\nb"),
    ]);
    let objects = [
        r#"{"key":"price","value":0.10}"#,
        r#"{"key":"number","value":12345678901234567890123}"#,
        r#"{"Key":"fields","value":{"z": 1,"a":2}}"#,
        r#"{"value":"a\nb","key":"text","more":["}"]}"#,
    ];
    let list = format!("[{}]", objects.join(",\n"));
    for text in [objects.join("\n"), objects.join("\r\n\r\n"), objects.join(" "), list] {
        assert_eq!(read(text.as_bytes(), JSONL), wanted, "{text}");
    }
    assert_eq!(read(b"{\n \"key\": \"a\",\n \"value\": 1\n}\n", JSONL), pairs(&[("a", "1")]));
    assert_eq!(read(b"", JSONL), pairs(&[]));
    assert_eq!(read(b"{\"key_hex\":\"6162\",\"value\":1}", JSONL), pairs(&[("ab", "1")]));

    refused(b"{\"key\":\"a\"}", JSONL, &["line 1", "no field \"value\"", "it has: key"]);
    refused(b"{\"key\":\"a\",\"value\":1}\n{\n", JSONL, &["line 2"]);
    refused(b"\n{\"key\":\"a\",\"value\":\"1}\n{}", JSONL, &["line 2"]);
    refused(b"{\"key\":\"a\",\n\"value\":1,}", JSONL, &["line 2", "comma"]);
    refused(b"[{\"key\":\"a\",\"value\":1}", JSONL, &["truncated"]);
    refused(b"key,value\n", JSONL, &["line 1", "JSON object", "key,value"]);
}

#[test]
fn whole_record_is_stored_as_json() {
    let read = |bytes: &[u8], format| read_with(bytes, (format, Charset::Detect), fields(None));
    assert_eq!(read(b"key,n,\na,1,\n", CSV), pairs(&[("a", r#"{\"key\":\"a\",\"n\":\"1\"}"#)]));
    let json = b" {\"key\":\"a\", \"n\":1.0} \n";
    assert_eq!(read(json, JSONL), pairs(&[("a", r#"{\"key\":\"a\", \"n\":1.0}"#)]));
}

#[test]
fn format_is_detected_from_the_content() {
    let read = |text: &'static str| {
        let format = (None, Charset::Detect);
        let reader = RecordReader::of_stream(text.as_bytes(), format, fields(Some("value")));
        reader.map_err(|error| error.to_string()).and_then(read_all)
    };
    for text in [
        "\n {\"key\":\"a\",\"value\":\"\\\"1\"}",
        "[{\"key\":\"a\",\"value\":\"\\\"1\"}]",
        "key;value\na;\"\"\"1\"",
        "key\tvalue\na\t\"1",
    ] {
        assert_eq!(read(text), pairs(&[("a", "\\\"1")]), "{text}");
    }
    assert!(read("").unwrap_err().contains("empty"));
    let (file, format) = (tempfile::tempfile().unwrap(), (None, Charset::Detect));
    let reader = RecordReader::open(file, format, fields(None), Position::START);
    assert_eq!(read_all(reader.unwrap()), pairs(&[]));
}

#[test]
fn fuzz_records() {
    let samples = [
        (CSV, "key,value\r\na,\"1,\"\"2\"\"\"\nb,2\n"),
        (CSV, "sep=;\nkey;value\na;1\n"),
        (TSV, "key\tvalue\na\t1\n"),
        (JSONL, r#"{"key": {"0": NaN, "1": "\"NaN"}, "value": {"0": -Infinity, "1": 2}}"#),
        (JSONL, "{\"key\": \"a\", \"value\": {\"b\": [1, null]}}\n"),
        (JSONL, "[{\"key\": 1, \"value\": \"\\u00e9\"},\n {\"key\": \"b\", \"value\": 2}]"),
    ];
    for ((format, sample), value) in
        samples.into_iter().zip([Some("value"), None].into_iter().cycle())
    {
        // The reader refuses the sample of a whole table, and it accepts an empty line.
        atoll_fuzz::check_from([sample, "\n"], |bytes| {
            let mut reader = RecordReader::of_stream(
                Cursor::new(bytes),
                (format, Charset::Detect),
                fields(value),
            )?;
            while reader.next_pair()?.is_some() {}
            Ok::<_, TextError>(())
        });
    }
}

#[test]
fn a_missing_json_key_is_refused() {
    for key in ["null", "NaN"] {
        let text = format!("{{\"key\":\"null\",\"value\":1}}\n{{\"key\":{key},\"value\":2}}");
        refused(text.as_bytes(), JSONL, &["line 2", &format!("the key is {key}")]);
    }
    refused(br#"{"key_hex":null,"value":1}"#, JSONL, &["null"]);
}

#[test]
fn a_whole_table_in_one_object_is_refused() {
    for text in [
        r#"{"key":{"0":"a","1":"b"},"value":{"0":1,"1":null}}"#,
        r#"{"key": ["a", "b"], "value": [1, NaN]}"#,
        r#"{"value":{"a":1,"b":2}}"#,
        r#"{"0":{"key":"a","value":1},"1":{"key":"b","value":2}}"#,
        r#"{"columns":["key","value"],"index":[0],"data":[["a",1]]}"#,
    ] {
        refused(text.as_bytes(), JSONL, &["whole table", "orient=\"records\""]);
    }
    let record = r#"{"key":[1],"value":[2]}"#;
    assert_eq!(read(format!("[{record}]").as_bytes(), JSONL), pairs(&[("[1]", "[2]")]));
    assert_eq!(read(record.repeat(2).as_bytes(), JSONL), pairs(&[("[1]", "[2]"); 2]));
    assert!(read(br#"{"key":{"$oid":"5f"},"value":"a"}"#, JSONL).is_ok());
}

#[test]
fn numbers_that_only_python_writes_are_kept() {
    let text = br#"{"n": NaN, "key": "\\\"NaN", "value": [-Infinity, Infinity]}"#;
    assert_eq!(read(text, JSONL), pairs(&[(r#"\\\"NaN"#, "[-Infinity, Infinity]")]));
    refused(br#"{"key": "a", "value": 1NaN}"#, JSONL, &["line 1, column 24"]);
}

#[test]
fn a_name_that_occurs_twice_loses_no_value() {
    refused(br#"{"key":"a","value":1,"key":"b"}"#, JSONL, &["two fields", "\"key\""]);
    assert_eq!(read(br#"{"key":"a","value":1,"key":"a"}"#, JSONL), pairs(&[("a", "1")]));
    let whole = read_with(b"key,n,n\na,1,1\nb,1,2\n", (CSV, Charset::Detect), fields(None));
    assert!(whole.unwrap_err().starts_with("line 3: two columns are named \"n\""));
}

/// The notes after all records were read, or the error.
fn doubts(text: &str, format: FileFormat) -> String {
    let (stream, format) = (Cursor::new(text.to_owned()), (format, Charset::Detect));
    let mut reader = RecordReader::of_stream(stream, format, fields(Some("value"))).unwrap();
    loop {
        match reader.next_pair() {
            Ok(Some(_)) => {}
            Ok(None) => return reader.notes().join("\n"),
            Err(error) => return error.to_string(),
        }
    }
}

#[test]
fn backslashes_of_spark_are_read_with_the_flag_and_reported_without() {
    for (written, value) in [
        (r#""a 27\" screen""#, r#"a 27" screen"#),
        (r#""27\"""#, r#"27""#),
        (r#""\"""#, r#"""#),
        (r#""a\",b""#, r#"a",b"#),
        (r#""{\"a\":\"\"}""#, r#"{"a":""}"#),
        (r#""a\\\"b""#, r#"a\"b"#),
        ("\"C:\\\\a\nb\\\\\"", "C:\\a\nb\\"),
    ] {
        for (format, separator) in [(CSV, ','), (TSV, '\t')] {
            let text = format!("key{separator}value\na{separator}{written}\nb{separator}C:\\\n");
            let spark = Fields { quotes: Some(Quotes::Backslash), ..fields(Some("value")) };
            let found = read_with(text.as_bytes(), (format, Charset::Detect), spark);
            let value = value.as_bytes().escape_ascii().to_string();
            assert_eq!(found, pairs(&[("a", &value), ("b", r"C:\\")]), "{text}");
            let said = doubts(&text, format);
            assert!(said.contains("--quotes backslash"), "{text}: {said}");
        }
    }
    assert_eq!(doubts("key,value\na,\"C:\\a,b\\\"\nb,\"{\"\"a\\\"\"\"\"}\"\n", CSV), "");
}

#[test]
fn rows_that_may_be_misread_get_one_note() {
    for (text, note) in [
        ("key|value|n\na|two\nlines|4\n", "line 2: values in the row: 2, in the header: 3"),
        ("key|value\na|\"quoted\"\nb|\"too\"\n", "line 2: the quotes around a value are removed"),
        ("key,value\na,1\nkey,value\nb,2\n", "line 3: the row repeats the header"),
    ] {
        let said = doubts(text, CSV);
        assert!(said.starts_with(note) && said.lines().count() == 1, "{said}");
    }
    refused(b"a|1\nb|2\n", CSV, &["needs a header", "-header"]);
}

#[test]
fn escapes_of_databases_are_noted_or_understood() {
    for (written, meant) in [(r"a\nb", r"a\nb"), (r"C:\\temp", r"C:\\temp"), (r"\N", "")] {
        let text = format!("key\tvalue\n\"k\t{written}\n");
        let said = doubts(&text, TSV);
        assert!(said.starts_with("line 2: ") && said.ends_with("--quotes database"), "{said}");
        let fields = Fields { quotes: Some(Quotes::Database), ..fields(Some("value")) };
        let found = read_with(text.as_bytes(), (TSV, Charset::Detect), fields);
        assert_eq!(found, pairs(&[("\\\"k", meant)]));
    }
    let fields = Fields { quotes: Some(Quotes::Database), ..fields(Some("value")) };
    let found = read_with(b"key\tvalue\n\\\\N\ta\\\tb\\\nc\n", (TSV, Charset::Detect), fields);
    assert_eq!(found, pairs(&[(r"\\N", r"a\tb\nc")]));
    let fields = Fields { quotes: Some(Quotes::Database), ..self::fields(Some("value")) };
    let text = b"key\tvalue\na\tb\rc\r\\\nd\r\ne\t\\N\r\n";
    let found = read_with(text, (TSV, Charset::Detect), fields);
    assert_eq!(found, pairs(&[("a", r"b\rc\r\nd"), ("e", "")]));
    assert_eq!(doubts("key\tvalue\na\tC:\\Users\\new\n", TSV), "");
}

#[test]
fn joined_files_with_byte_order_marks_are_read() {
    let both = pairs(&[("a", "1"), ("b", "2")]);
    let csv = "\u{feff}key,value\r\na,1\r\n\u{feff}\"key\",\"value\"\r\nb,2\r\n";
    assert_eq!(read(csv.as_bytes(), CSV), both);
    assert!(doubts(csv, CSV).starts_with("line 3: the row repeats the header"));
    let json = "\u{feff}{\"key\":\"a\",\"value\":1}\n\u{feff}{\"key\":\"b\",\"value\":2}\n";
    assert_eq!(read(json.as_bytes(), JSONL), both);
    assert!(doubts("key,value\na,1\n\u{feff}value,key\n", CSV).contains("byte order mark"));

    let mut exported = b"key,value\n".to_vec();
    write_row(&mut exported, CSV, ["\u{feff}key".as_bytes(), b"value"]).unwrap();
    assert_eq!(read(&exported, CSV), pairs(&[(r"\xef\xbb\xbfkey", "value")]));
}
