//! Looks at the first bytes of a stream.

use std::io::{self, Cursor, Read};

/// Any source of bytes.
pub(crate) type Source<'a> = Box<dyn Read + Send + 'a>;

/// Reads until `needs_more` is false or the stream ends. May return more than was needed.
pub(crate) fn read_head(
    source: &mut dyn Read,
    needs_more: impl Fn(&[u8]) -> bool,
) -> io::Result<Vec<u8>> {
    let (mut head, mut chunk) = (Vec::new(), [0; 4096]);
    while needs_more(&head) {
        match source.read(&mut chunk) {
            Ok(0) => break,
            Ok(len) => head.extend_from_slice(&chunk[..len]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(head)
}

/// The stream as it was before [`read_head`].
pub(crate) fn put_back(head: Vec<u8>, rest: Source<'_>) -> Source<'_> {
    // A terminal would wait for a second end of input.
    if head.is_empty() { Box::new(io::empty()) } else { Box::new(Cursor::new(head).chain(rest)) }
}
