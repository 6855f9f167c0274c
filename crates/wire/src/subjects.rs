//! Frames of the link for publish-subscribe.
//!
//! Messages are encoded directly into the connection's buffer, since most are small and there are
//! up to a million per second. The receiver decodes them with the generated code.

use prost::{encode_length_delimiter, length_delimiter_len};

use crate::peer_v1::{PeerFrame, SubjectsFrame};

/// The parts of a message.
#[derive(Clone, Copy, Debug)]
pub struct MessageParts<'a> {
    /// The subject to publish on.
    pub subject: &'a str,
    /// The subject for responses; empty for none.
    pub reply: &'a str,
    /// The block of headers; empty for none.
    pub headers: &'a [u8],
    /// The content.
    pub payload: &'a [u8],
    /// Queue groups of which one member gets it.
    pub queues: &'a [&'a str],
}

/// The key of a length-delimited field (wire type 2).
const fn key(number: u8) -> u8 {
    number << 3 | 2
}

/// Encoded size of a length-delimited field, including its key.
fn field_len(length: usize) -> usize {
    1 + length_delimiter_len(length) + length
}

fn put_header(buffer: &mut Vec<u8>, number: u8, length: usize) {
    buffer.push(key(number));
    encode_length_delimiter(length, buffer).expect("a vector grows");
}

/// Appends a length-prefixed frame with one message.
pub fn write_message(buffer: &mut Vec<u8>, message: &MessageParts<'_>) {
    let parts: [&[u8]; 4] =
        [message.subject.as_bytes(), message.reply.as_bytes(), message.headers, message.payload];
    // Protobuf omits empty fields, but not empty elements of a repeated field.
    let present = |part: &&[u8]| !part.is_empty();
    let length = parts.iter().filter(|p| present(p)).map(|p| field_len(p.len())).sum::<usize>()
        + message.queues.iter().map(|q| field_len(q.len())).sum::<usize>();
    let frame = field_len(length);
    let total = u32::try_from(field_len(frame)).expect("messages are bounded far below 4 GiB");
    buffer.extend_from_slice(&total.to_be_bytes());
    put_header(buffer, 3, frame);
    put_header(buffer, 3, length);
    for (number, part) in (1..).zip(parts).filter(|(_, part)| present(part)) {
        put_header(buffer, number, part.len());
        buffer.extend_from_slice(part);
    }
    for queue in message.queues {
        put_header(buffer, 5, queue.len());
        buffer.extend_from_slice(queue.as_bytes());
    }
}

/// Appends a length-prefixed frame.
pub fn write_frame(buffer: &mut Vec<u8>, frame: SubjectsFrame) {
    let frame = PeerFrame { subjects: Some(frame), ..PeerFrame::default() };
    let length = prost::Message::encoded_len(&frame);
    let length = u32::try_from(length).expect("frames are bounded far below 4 GiB");
    buffer.extend_from_slice(&length.to_be_bytes());
    prost::Message::encode(&frame, buffer).expect("a vector grows");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer_v1::SubjectMessage;

    #[test]
    fn message_is_written_as_the_schema_says() {
        let long = vec![7; 300];
        let subject = "orders.eu";
        let none = MessageParts { subject, reply: "", headers: b"", payload: b"", queues: &[] };
        let cases = [
            none,
            MessageParts { reply: "_INBOX.1", payload: b"17", ..none },
            MessageParts { headers: b"NATS/1.0", payload: &long, queues: &["q", ""], ..none },
            MessageParts { reply: "r", headers: &long, queues: &["billing"], ..none },
        ];
        for parts in cases {
            let mut written = Vec::new();
            write_message(&mut written, &parts);
            let MessageParts { reply, headers, payload, queues, .. } = parts;
            let message = SubjectMessage {
                subject: subject.into(),
                reply: reply.as_bytes().to_vec().into(),
                headers: headers.to_vec().into(),
                payload: payload.to_vec().into(),
                queues: queues.iter().map(|&q| q.to_owned()).collect(),
            };
            let mut expected = Vec::new();
            let message = Some(message);
            write_frame(&mut expected, SubjectsFrame { message, ..SubjectsFrame::default() });
            assert_eq!(written, expected);
        }
    }

    #[test]
    fn bytes_of_a_message_never_change() {
        let mut written = Vec::new();
        let parts =
            MessageParts { subject: "a", reply: "r", headers: b"", payload: b"x", queues: &["q"] };
        write_message(&mut written, &parts);
        assert_eq!(written, b"\0\0\0\x10\x1a\x0e\x1a\x0c\x0a\x01a\x12\x01r\x22\x01x\x2a\x01q");
    }
}
