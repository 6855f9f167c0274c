//! The text format of transactions: one line per condition or step.
//!
//! ```text
//! compare
//!   exists order/17
//!   value stock = 3
//!   mod_revision stock < 120
//! then
//!   put stock 2
//!   delete prefix hold/17/
//!   get order/17
//! else
//!   get stock
//! ```
//!
//! `keyspace NAME` selects the keyspace for the rest of the section. Words are separated by spaces.
//! Words with spaces, quotes or a leading `#` need double quotes, which support the escapes `\"`,
//! `\\`, `\n`, `\t` and `\xNN`. An unquoted word that starts with `#` starts a comment.

use atoll_client::{
    Bytes, Compare, CompareTarget, KeyEnd, Keys, Keyspace, Relation, Revision, Txn, when,
};

use super::exit::Problem;
use super::stream_jobs::parse_job;
use super::txn_options::Options;

/// The syntax summary in `atoll txn --help`.
pub(super) const HELP: &str = "\
A transaction is text, or one JSON object (see docs/cli.md). As text:

  compare
    exists order/17
    value stock = 3
  then
    put stock 2
    delete prefix hold/17/
    get order/17
  else
    get stock

Conditions, which must all hold:
  exists KEY                   missing KEY
  value KEY = TEXT             or !=, <, >
  version KEY = N              or create_revision, mod_revision; or !=, <, >
Steps:
  put KEY VALUE
  increment KEY AMOUNT
  publish STREAM MESSAGE
  cancel STREAM JOB            prints deleted 1, or deleted 0 if it comes too late
  cancel STREAM name NAME      the same for the waiting job with this name
  get KEY                      or: get prefix KEY, get from KEY to KEY
  delete KEY                   or: delete prefix KEY, delete from KEY to KEY
Options, at the end of a step:
  put                          ttl TIME, keep_ttl, lease ID, previous
  increment                    min NUMBER, max NUMBER, ttl TIME
  publish                      id ID, key KEY, subject SUBJECT, header NAME VALUE, delay TIME,
                               at TIME (RFC 3339), name NAME, keep_existing
  get                          limit KEYS, descending, keys_only
  delete                       previous
Before a condition or step:
  keyspace NAME                use this keyspace for the rest of the section
Double-quote words that contain spaces; escapes: \\\", \\\\, \\n, \\t and \\xNN; # begins a comment.

Exit code: 0 if the conditions held, 3 if the else branch ran, 5 if the outcome is unknown.
With --outcome, 1 if the transaction was aborted.";

/// The sections of a transaction, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Compare,
    Then,
    Else,
}

/// Builds the transaction that `text` describes.
pub(super) fn build(text: &str, home: &Keyspace) -> Result<Txn, Problem> {
    let mut txn = home.txn();
    let mut part = None;
    for (number, line) in (1..).zip(text.lines()) {
        let refuse =
            |why: String| Problem::usage(format!("line {number} of the transaction: {why}"));
        let words = words(line).map_err(refuse)?;
        let [first, rest @ ..] = &words[..] else { continue };
        let first = &Bytes::from(first.to_ascii_lowercase());
        let heading = match (first.trim_suffix(b":"), rest) {
            (b"compare" | b"if", []) => Some(Part::Compare),
            (b"then", []) => Some(Part::Then),
            (b"else", []) => Some(Part::Else),
            _ => None,
        };
        if let Some(next) = heading {
            if part.is_some_and(|part| part >= next) {
                return Err(refuse("the order is compare, then, else, each once".to_owned()));
            }
            if next == Part::Else {
                txn = txn.otherwise();
            }
            txn = txn.keyspace(home.name());
            part = Some(next);
            continue;
        }
        if let (b"keyspace", [name], Some(_)) = (&first[..], rest, part) {
            let name = std::str::from_utf8(name)
                .map_err(|_| refuse(format!("{:?} is not a valid keyspace name", show(name))))?;
            txn = txn.keyspace(name);
            continue;
        }
        txn = match part {
            None => return Err(refuse("expected compare, then or else".to_owned())),
            Some(Part::Compare) => txn.when(condition(first, rest).map_err(refuse)?),
            Some(Part::Then | Part::Else) => step(first, rest, txn).map_err(refuse)?,
        };
    }
    if part.is_none() {
        return Err(Problem::usage("the transaction is empty; see atoll txn --help"));
    }
    Ok(txn)
}

fn show(word: &[u8]) -> String {
    word.escape_ascii().to_string()
}

fn condition(kind: &Bytes, rest: &[Bytes]) -> Result<Compare, String> {
    match (&kind[..], rest) {
        (b"exists", [key]) => Ok(when::exists(key.clone())),
        (b"missing", [key]) => Ok(when::missing(key.clone())),
        (b"value" | b"version" | b"create_revision" | b"mod_revision", [key, sign, than]) => {
            let relation = match &sign[..] {
                b"=" | b"==" => Relation::Equal,
                b"!=" | b"<>" => Relation::NotEqual,
                b"<" => Relation::Less,
                b">" => Relation::Greater,
                _ => return Err(format!("{:?} is not one of =, !=, <, >", show(sign))),
            };
            let number = || {
                let text = std::str::from_utf8(than).ok();
                let number = text.and_then(|t| t.parse::<u64>().ok());
                number.ok_or_else(|| format!("{:?} is not a number", show(than)))
            };
            let target = match &kind[..] {
                b"value" => CompareTarget::Value(than.clone()),
                b"version" => CompareTarget::Version(number()?),
                b"create_revision" => CompareTarget::Create(Revision(number()?)),
                _ => CompareTarget::Mod(Revision(number()?)),
            };
            Ok(Compare { key: key.clone(), end: KeyEnd::Single, target, relation })
        }
        _ => Err(format!(
            "expected exists KEY, missing KEY, or value, version, create_revision or mod_revision \
             with KEY, one of = != < >, and a value; found {:?} with {} arguments",
            show(kind),
            rest.len()
        )),
    }
}

fn step(kind: &Bytes, rest: &[Bytes], txn: Txn) -> Result<Txn, String> {
    match (&kind[..], rest) {
        (b"publish", [stream, body, options @ ..]) => {
            Options(options).publish(txn, stream.clone(), body.clone())
        }
        (b"cancel", [stream, job]) => Ok(txn.cancel_job(stream.clone(), parse_job(&show(job))?)),
        (b"cancel", [stream, word, name]) if word.eq_ignore_ascii_case(b"name") => {
            Ok(txn.cancel_named_job(stream.clone(), name.clone()))
        }
        (b"put", [key, value, options @ ..]) => {
            Options(options).put(txn, key.clone(), value.clone())
        }
        (b"increment", [key, amount, options @ ..]) => {
            Options(options).increment(txn, key.clone(), amount)
        }
        (b"get", words) => {
            let (keys, options) = keys(words)?;
            Options(options).get(txn, &keys)
        }
        (b"delete" | b"del", words) => {
            check_delete(words)?;
            let (keys, options) = keys(words)?;
            Options(options).delete(txn, &keys)
        }
        _ => Err(format!(
            "expected put KEY VALUE, publish STREAM MESSAGE, get or delete, or increment KEY AMOUNT, \
             or cancel STREAM JOB; found {:?} with {} arguments",
            show(kind),
            rest.len()
        )),
    }
}

/// Rejects empty bounds, so that an unset shell variable cannot widen the range.
pub(super) fn check_delete(range: &[Bytes]) -> Result<(), String> {
    match range.iter().any(Bytes::is_empty) {
        true => Err("delete has an empty key, prefix or end; atoll delete --all deletes every key"
            .to_owned()),
        false => Ok(()),
    }
}

/// The keys that the first words name, and the words after them.
fn keys(words: &[Bytes]) -> Result<(Keys, &[Bytes]), String> {
    let is = |word: &Bytes, keyword: &[u8]| word.eq_ignore_ascii_case(keyword);
    match words {
        [prefix, key, rest @ ..] if is(prefix, b"prefix") => Ok((Keys::prefix(key.clone()), rest)),
        [from, first, to, end, rest @ ..] if is(from, b"from") && is(to, b"to") => {
            Ok((Keys::between(first.clone(), end.clone()), rest))
        }
        [key, rest @ ..] if rest.is_empty() || !is(key, b"from") => {
            Ok((Keys::one(key.clone()), rest))
        }
        _ => Err("get and delete take KEY, prefix KEY, or from KEY to KEY".to_owned()),
    }
}

/// The words of a line, without quotes and comments.
fn words(line: &str) -> Result<Vec<Bytes>, String> {
    let mut words = Vec::new();
    let mut rest = line.chars().peekable();
    loop {
        while rest.next_if(|c| c.is_whitespace()).is_some() {}
        match rest.peek() {
            None | Some('#') => return Ok(words),
            Some('"') => {
                rest.next();
                words.push(quoted(&mut rest)?);
            }
            Some(&first) => {
                if is_other_quote(first) && is_closed(&rest.clone().skip(1).collect::<String>()) {
                    return Err(format!(
                        "{first} does not quote a word: use \"word\", or \"{first}word{first}\" \
                         if it is part of the word"
                    ));
                }
                let mut word = String::new();
                while let Some(c) = rest.next_if(|c| !c.is_whitespace() && *c != '"') {
                    word.push(c);
                }
                if rest.peek() == Some(&'"') {
                    return Err(format!("a quote in the middle of {word:?}"));
                }
                words.push(Bytes::from(word));
            }
        }
    }
}

/// Whether such a quote follows before any comment or double quote.
fn is_closed(rest: &str) -> bool {
    let code = rest.split(" #").next().and_then(|code| code.split('"').next());
    code.is_some_and(|code| code.contains(is_other_quote))
}

/// Quotes of shells and word processors.
fn is_other_quote(c: char) -> bool {
    "'`‘’‚“”„«»".contains(c)
}

fn quoted(rest: &mut impl Iterator<Item = char>) -> Result<Bytes, String> {
    let mut word = Vec::new();
    loop {
        let c = match rest.next().ok_or("a quote is not closed")? {
            '"' => return Ok(Bytes::from(word)),
            '\\' => match rest.next() {
                Some('n') => '\n',
                Some('t') => '\t',
                Some(c @ ('"' | '\\')) => c,
                Some('x') => {
                    let mut digit = || rest.next().and_then(|c| c.to_digit(16));
                    let (Some(high), Some(low)) = (digit(), digit()) else {
                        return Err("\\x requires two hexadecimal digits".to_owned());
                    };
                    word.push((high << 4 | low) as u8);
                    continue;
                }
                other => return Err(format!("unknown escape \\{}", other.unwrap_or(' '))),
            },
            c => c,
        };
        word.extend(c.encode_utf8(&mut [0; 4]).bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(line: &str) -> Result<Vec<Vec<u8>>, String> {
        Ok(words(line)?.into_iter().map(|w| w.to_vec()).collect())
    }

    #[test]
    fn words_are_split_and_unquoted() {
        let cases: [(&str, &[&[u8]]); 6] = [
            ("", &[]),
            ("  put a  b # no more", &[b"put", b"a", b"b"]),
            (r#"put "a b" "x\n\"\\\t""#, &[b"put", b"a b", b"x\n\"\\\t"]),
            (r#"put k "\xff\x00é""#, &[b"put", b"k", b"\xff\x00\xc3\xa9"]),
            (r#"value k = """#, &[b"value", b"k", b"=", b""]),
            ("put k v#1", &[b"put", b"k", b"v#1"]),
        ];
        for (line, wanted) in cases {
            assert_eq!(split(line).unwrap(), wanted, "{line}");
        }
        for bad in [r#"put "a"#, r#"put a"b""#, r#"put "\q""#, r#"put "\x4""#] {
            assert!(split(bad).is_err(), "{bad} was accepted");
        }
    }

    #[test]
    fn other_quotes_are_refused() {
        for line in ["missing 'job'", "missing “job”", "put a „b c“", "put a ‘b’ # c"] {
            assert!(split(line).unwrap_err().contains("does not quote a word"), "{line}");
        }
        assert_eq!(split(r#"it's "'a'" '90s # it's"#).unwrap(), [&b"it's"[..], b"'a'", b"'90s"]);
    }

    #[test]
    fn delete_refuses_empty_ends() {
        for (line, is_right) in [
            ("prefix a", true),
            ("a", true),
            ("from a to b", true),
            (r#"prefix """#, false),
            (r#"from "" to b"#, false),
            (r#"from a to """#, false),
        ] {
            assert_eq!(check_delete(&words(line).unwrap()).is_ok(), is_right, "{line}");
        }
    }

    #[test]
    fn conditions_are_parsed() {
        let read = |line: &str| {
            let words = words(line).unwrap();
            condition(&words[0], &words[1..])
        };
        let exists = read("exists a").unwrap();
        assert_eq!(
            (exists.relation, exists.target),
            (Relation::Greater, CompareTarget::Version(0))
        );
        let less = read("mod_revision a < 7").unwrap();
        assert_eq!((less.relation, less.target), (Relation::Less, CompareTarget::Mod(Revision(7))));
        for bad in ["exists", "value a 3", "value a ~ 3", "version a = x", "equal a 3"] {
            assert!(read(bad).is_err(), "{bad} was accepted");
        }
    }

    #[test]
    fn fuzz_conditions() {
        let samples =
            ["value \"a\\x00\\n\" = 3", "mod_revision k < 120", "count prefix a > 1", "exists k"];
        atoll_fuzz::check_text(&samples, |line| {
            let words = words(line)?;
            let (kind, rest) = words.split_first().ok_or("no word")?;
            condition(kind, rest)
        });
    }
}
