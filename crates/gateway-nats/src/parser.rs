//! Parses the control lines of NATS clients.

use std::str::from_utf8;

/// The longest line, bytes.
pub(super) const LINE_BYTES_MAX: usize = 4096;

/// A parsed control line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operation<'a> {
    /// `CONNECT {json}`
    Connect(&'a [u8]),
    /// `PUB subject [reply] size` and `HPUB subject [reply] header-size total-size`; that many
    /// bytes follow, then CR LF.
    Publish { subject: &'a [u8], reply: &'a [u8], header_bytes: Option<usize>, bytes: usize },
    /// `SUB subject [queue] sid`
    Subscribe { pattern: &'a [u8], queue: Option<&'a str>, name: &'a str },
    /// `UNSUB sid [max]`
    Unsubscribe { name: &'a str, messages_max: Option<u64> },
    /// `PING`
    Ping,
    /// `PONG`
    Pong,
}

/// Why a connection has to end.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum ProtocolError {
    #[error("Unknown Protocol Operation")]
    Unknown,
    #[error("maximum control line exceeded")]
    LineTooLong,
    #[error("Maximum Payload Violation")]
    PayloadTooLarge,
}

/// Returns the first line without its terminator, and the bytes consumed; `None` if incomplete.
pub(super) fn line(bytes: &[u8]) -> Result<Option<(&[u8], usize)>, ProtocolError> {
    let window = &bytes[..bytes.len().min(LINE_BYTES_MAX)];
    match window.iter().position(|byte| *byte == b'\n') {
        Some(end) => {
            let line = &window[..end];
            Ok(Some((line.trim_suffix(b"\r"), end + 1)))
        }
        None if window.len() == LINE_BYTES_MAX => Err(ProtocolError::LineTooLong),
        None => Ok(None),
    }
}

/// Reads a line: a verb in any case, then words between spaces or tabs.
pub(super) fn parse(line: &[u8]) -> Result<Operation<'_>, ProtocolError> {
    let is_space = |byte: &u8| matches!(byte, b' ' | b'\t');
    let end = line.iter().position(is_space).unwrap_or(line.len());
    let (verb, rest) = line.split_at(end);
    if verb.eq_ignore_ascii_case(b"CONNECT") {
        return Ok(Operation::Connect(rest));
    }
    let mut words = [&b""[..]; 4];
    let mut count = 0;
    for word in rest.split(is_space).filter(|word| !word.is_empty()) {
        *words.get_mut(count).ok_or(ProtocolError::Unknown)? = word;
        count += 1;
    }
    arguments(verb, &words[..count]).ok_or(ProtocolError::Unknown)
}

fn arguments<'a>(verb: &[u8], words: &[&'a [u8]]) -> Option<Operation<'a>> {
    let is = |name: &[u8]| verb.eq_ignore_ascii_case(name);
    let publish = |subject, reply, header_bytes, bytes| {
        Some(Operation::Publish { subject, reply, header_bytes, bytes: number(bytes)? })
    };
    let subscribe = |pattern, queue, name| {
        Some(Operation::Subscribe { pattern, queue, name: from_utf8(name).ok()? })
    };
    let unsubscribe = |name, messages_max| {
        Some(Operation::Unsubscribe { name: from_utf8(name).ok()?, messages_max })
    };
    match *words {
        [subject, bytes] if is(b"PUB") => publish(subject, b"", None, bytes),
        [subject, reply, bytes] if is(b"PUB") => publish(subject, reply, None, bytes),
        [subject, headers, bytes] if is(b"HPUB") => {
            publish(subject, b"", Some(number(headers)?), bytes)
        }
        [subject, reply, headers, bytes] if is(b"HPUB") => {
            publish(subject, reply, Some(number(headers)?), bytes)
        }
        [pattern, name] if is(b"SUB") => subscribe(pattern, None, name),
        [pattern, queue, name] if is(b"SUB") => {
            subscribe(pattern, Some(from_utf8(queue).ok()?), name)
        }
        [name] if is(b"UNSUB") => unsubscribe(name, None),
        [name, max] if is(b"UNSUB") => unsubscribe(name, Some(number(max)? as u64)),
        [] if is(b"PING") => Some(Operation::Ping),
        [] if is(b"PONG") => Some(Operation::Pong),
        _ => None,
    }
}

/// A decimal number, digits alone.
fn number(word: &[u8]) -> Option<usize> {
    let digit = |sum: usize, byte: &u8| {
        let digit = byte.is_ascii_digit().then(|| usize::from(byte - b'0'))?;
        sum.checked_mul(10)?.checked_add(digit)
    };
    word.iter().try_fold(0, digit)
}

#[cfg(test)]
mod tests {
    use atoll_base::Rng;

    use super::*;

    #[test]
    fn operations_are_read_in_any_case_and_spacing() {
        let publish = |reply, header_bytes, bytes| {
            Ok(Operation::Publish { subject: b"a.b", reply, header_bytes, bytes })
        };
        let subscribe = |queue| Ok(Operation::Subscribe { pattern: b"a.*", queue, name: "7" });
        let cases: [(&[u8], _); 11] = [
            (b"PUB a.b 12", publish(b"", None, 12)),
            (b"pub\ta.b  r\t12 ", publish(b"r", None, 12)),
            (b"HPUB a.b 3 12", publish(b"", Some(3), 12)),
            (b"HPUB a.b r 3 12", publish(b"r", Some(3), 12)),
            (b"SUB a.* 7", subscribe(None)),
            (b"Sub a.* q 7", subscribe(Some("q"))),
            (b"UNSUB 7", Ok(Operation::Unsubscribe { name: "7", messages_max: None })),
            (b"UNSUB 7 1", Ok(Operation::Unsubscribe { name: "7", messages_max: Some(1) })),
            (b"PING", Ok(Operation::Ping)),
            (b"pong", Ok(Operation::Pong)),
            (b"CONNECT {\"a\": 1}", Ok(Operation::Connect(b" {\"a\": 1}"))),
        ];
        for (line, expected) in cases {
            assert_eq!(parse(line), expected, "{}", String::from_utf8_lossy(line));
        }
    }

    #[test]
    fn broken_lines_are_errors_and_never_panic() {
        let lines: [&[u8]; 9] = [
            b"",
            b"GET / HTTP/1.1",
            b"PUB a",
            b"PUB a x",
            b"PUB a -1",
            b"PUB a 99999999999999999999999",
            b"HPUB a 1",
            b"SUB \xff \xff",
            b"PUB a b c d e f",
        ];
        for broken in lines {
            assert_eq!(parse(broken), Err(ProtocolError::Unknown));
        }
        assert_eq!(line(&[b'a'; 5000]), Err(ProtocolError::LineTooLong));
        assert_eq!(line(b"PING"), Ok(None));
        assert_eq!(line(b"PING\r\nPONG"), Ok(Some((&b"PING"[..], 6))));
        let mut rng = Rng::new(3);
        let words: [&[u8]; 8] = [b"PUB", b"HPUB", b"SUB", b" ", b"1", b"\xff", b"a.b", b"\t"];
        for _ in 0..10_000 {
            let count = rng.below(9);
            let line: Vec<_> = (0..count).map(|_| words[rng.below(8) as usize]).collect();
            let _ = parse(&line.concat());
        }
    }

    #[test]
    fn fuzz_operations() {
        let samples =
            ["PUB a.b reply 5", "HPUB a 12 17", "SUB a.* queue 1", "UNSUB 1 5", "CONNECT {}"];
        atoll_fuzz::check_from(samples, |bytes| line(&bytes).and_then(|_| parse(&bytes).map(drop)));
    }
}
