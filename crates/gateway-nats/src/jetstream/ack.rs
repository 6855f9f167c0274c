//! Acknowledgements. Their subject has all that is needed to settle a message, so any node can.
//!
//! Outside the keyspace `default`, the subject has the longer form that nats-server uses with
//! accounts, and the keyspace stands for the account (JETSTREAM-7):
//! `$JS.ACK._.<keyspace>.<stream>.<consumer>.<deliveries>.<offset>.<sequence>.<time>.<pending>._`.

use std::fmt::NumBuffer;

use atoll_client::Message;
use atoll_client::pull::{Sent, Verdict};
use atoll_cluster::auth::JETSTREAM_DEFAULT;
use atoll_text::quantity::duration;
use serde::Deserialize;

use super::json::{NANOS_PER_MS, millis};

/// Stands for a dot in the name of a keyspace, which must be one token.
const DOT: &str = "~";
/// Room for the numbers and the fixed parts of a subject.
const USUAL_BYTES_WITHOUT_NAMES: usize = 72;

/// A message to `$JS.ACK.<stream>.<consumer>.<deliveries>.<offset>.<sequence>.<time>.<pending>`.
#[derive(PartialEq, Debug)]
pub(super) struct Ack<'a> {
    /// The keyspace as a token; see [`Self::keyspace_of`].
    pub(super) account: &'a str,
    pub(super) stream: &'a str,
    pub(super) consumer: &'a str,
    pub(super) offset: u64,
    /// When the message was appended, milliseconds since 1970.
    pub(super) time: u64,
    pub(super) sent: Sent,
    pub(super) verdict: Verdict,
    /// The pull request that follows `+NXT`.
    pub(super) next: Option<&'a [u8]>,
    /// The text that follows `+TERM`.
    pub(super) reason: &'a [u8],
}

#[derive(Deserialize)]
struct NakOptions {
    /// Nanoseconds.
    delay: u64,
}

impl<'a> Ack<'a> {
    /// Returns the reply subject of a delivery, after which `pending` messages follow.
    pub(super) fn subject(
        keyspace: &str,
        (stream, consumer): (&str, &str),
        message: &Message,
        Sent { sequence, deliveries }: Sent,
        pending: u64,
    ) -> String {
        let (offset, time) = (message.offset, message.appended_at.0.saturating_mul(NANOS_PER_MS));
        let has_account = keyspace != JETSTREAM_DEFAULT;
        let names_bytes = keyspace.len() + stream.len() + consumer.len();
        let mut subject = String::with_capacity(names_bytes + USUAL_BYTES_WITHOUT_NAMES);
        subject.push_str("$JS.ACK.");
        if has_account {
            subject.extend(["_.", keyspace.replace('.', DOT).as_str(), "."]);
        }
        subject.extend([stream, ".", consumer]);
        let mut digits = NumBuffer::new();
        for number in [deliveries, offset, sequence, time, pending] {
            subject.push('.');
            subject.push_str(number.format_into(&mut digits));
        }
        if has_account {
            subject.push_str("._");
        }
        subject
    }

    /// Returns the name of the keyspace that an account stands for.
    pub(super) fn keyspace_of(account: &str) -> String {
        account.replace(DOT, ".")
    }

    /// Returns `None` for another subject or an unknown body.
    pub(super) fn parse(subject: &'a str, body: &'a [u8]) -> Option<Self> {
        let rest = subject.strip_prefix("$JS.ACK.")?;
        let (account, rest) = match rest.strip_suffix("._") {
            Some(long) => long.strip_prefix("_.")?.split_once('.')?,
            None => (JETSTREAM_DEFAULT, rest),
        };
        // With an array, `split` compares in a loop instead of starting a search per short token.
        let mut tokens = rest.split(['.']);
        let (stream, consumer) = (tokens.next()?, tokens.next()?);
        let deliveries = tokens.next()?.parse().unwrap_or(0);
        let offset = tokens.next()?.parse().ok()?;
        let sequence = tokens.next()?.parse().unwrap_or(0);
        let time =
            tokens.next().filter(|_| tokens.count() == 1)?.parse().unwrap_or(0) / NANOS_PER_MS;
        let reason = body.strip_prefix(b"+TERM").unwrap_or_default().trim_ascii();
        let next = body.strip_prefix(b"+NXT");
        let verdict = match body {
            b"" | b"+ACK" | b"+OK" | [b'+', b'N', b'X', b'T', ..] => Verdict::Ack,
            b"+WPI" => Verdict::Progress,
            [b'+', b'T', b'E', b'R', b'M', ..] => Verdict::Term,
            [b'-', b'N', b'A', b'K', options @ ..] => {
                // As in nats-server, options that can't be read mean no delay.
                Verdict::Nak { delay_ms: delay_ms(options).unwrap_or(0) }
            }
            _ => return None,
        };
        let sent = Sent { sequence, deliveries };
        Some(Self { account, stream, consumer, offset, time, sent, verdict, next, reason })
    }
}

/// Reads JSON, or a duration such as `1m30s`.
fn delay_ms(options: &[u8]) -> Option<u64> {
    match serde_json::from_slice::<NakOptions>(options) {
        Ok(options) => Some(millis(options.delay)),
        Err(_) => Some(duration(str::from_utf8(options).ok()?).ok()?.as_millis() as u64),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_kinds_of_acknowledgement_are_read() {
        let read = |body: &'static str| {
            Ack::parse("$JS.ACK.S.c.1.7.2.3.0", body.as_bytes()).map(|it| (it.offset, it.verdict))
        };
        for (body, verdict) in [
            ("", Verdict::Ack),
            ("+NXT 5", Verdict::Ack),
            ("+WPI", Verdict::Progress),
            ("+TERM too old", Verdict::Term),
            ("-NAK", Verdict::Nak { delay_ms: 0 }),
            ("-NAK 1m30s", Verdict::Nak { delay_ms: 90_000 }),
            (r#"-NAK {"delay":1500000}"#, Verdict::Nak { delay_ms: 2 }),
        ] {
            assert_eq!(read(body), Some((7, verdict)), "{body}");
        }
        assert_eq!(read("hello"), None);
        assert_eq!(Ack::parse("$JS.ACK.S.c.1.7", b""), None);
    }

    #[test]
    fn long_subject_names_the_keyspace() {
        let names = |subject| {
            Ack::parse(subject, b"").map(|it| (Ack::keyspace_of(it.account), it.stream, it.offset))
        };
        assert_eq!(names("$JS.ACK._.eu~shop.S.c.1.7.2.3.0._"), Some(("eu.shop".into(), "S", 7)));
        assert_eq!(names("$JS.ACK._.c.1.7.2.3.0"), Some(("default".into(), "_", 7)));
        assert_eq!(names("$JS.ACK._.shop.S.c.1.7.2.3._"), None);
    }

    #[test]
    fn fuzz_ack() {
        let samples = ["$JS.ACK.s.c.1.2.3.4.5|-NAK {\"delay\": 5}", "$JS.ACK.s.c.1.2.3.4.5|+NXT 2"];
        atoll_fuzz::check_text(&samples, |text| {
            let (subject, body) = text.split_once('|')?;
            Ack::parse(subject, body.as_bytes()).map(drop)
        });
    }
}
