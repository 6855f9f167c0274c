//! JSON requests over HTTP.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;

/// Sends `request` ("METHOD /path") and returns the status and the body. A body that is not JSON
/// is returned as a string; that of a streamed response is not read.
pub(crate) fn http_json(
    address: &str,
    request: &str,
    headers: &str,
    body: &Value,
) -> io::Result<(u16, Value)> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let request = format!(
        "{request} HTTP/1.1\r\nhost: {address}\r\n{headers}content-type: application/json\r\n\
         content-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(90)))?;
    // A server may refuse a large request before it has read all of it.
    let _ = stream.write_all(request.as_bytes());
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    head.make_ascii_lowercase();
    let number = |after| head.split_once(after)?.1.split_whitespace().next()?.parse::<u64>().ok();
    let status = number(" ").ok_or_else(|| io::Error::other(format!("no status in {head:?}")))?;
    let body = io::read_to_string(reader.take(number("content-length:").unwrap_or(0)))?;
    Ok((status as u16, serde_json::from_str(&body).unwrap_or(Value::String(body))))
}

/// Returns the status and the JSON values of the body, which may still be arriving.
pub(crate) fn post_json(
    address: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> (u16, impl Iterator<Item = Value> + use<>) {
    let mut stream = TcpStream::connect(address).expect("a server");
    stream.set_read_timeout(Some(Duration::from_secs(90))).expect("a timeout");
    // In HTTP/1.0 a stream has no chunks.
    let length = body.len();
    let request =
        format!("POST {path} HTTP/1.0\r\n{headers}content-length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).expect("a request");
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head).expect("a response") > "\r\n".len() {}
    let status = head.split(' ').nth(1).and_then(|it| it.parse().ok()).expect("a status");
    let values = serde_json::Deserializer::from_reader(reader).into_iter::<Value>();
    (status, values.map(|value| value.unwrap_or_else(|error| error.to_string().into())))
}
