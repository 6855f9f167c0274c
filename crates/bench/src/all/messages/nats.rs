//! As much of a NATS client as the loads need.

use anyhow::{Context, Result, bail, ensure};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// A connection that is subscribed to its own inbox.
pub(super) struct Nats {
    pub(super) stream: BufReader<TcpStream>,
    pub(super) inbox: String,
    /// Written before the next read that has to wait.
    unsent: String,
}

/// A message: its reply subject and its payload.
type Message = (Option<String>, String);

impl Nats {
    pub(super) async fn connect(port: u16) -> Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.set_nodelay(true)?;
        let inbox = format!("inbox.{port}.{}", stream.local_addr()?.port());
        let unsent = format!("CONNECT {{\"verbose\":false}}\r\nSUB {inbox} 0\r\n");
        Ok(Self { stream: BufReader::new(stream), inbox, unsent })
    }

    pub(super) async fn subscribed(port: u16, subject: &str) -> Result<Self> {
        let mut this = Self::connect(port).await?;
        this.unsent += &format!("SUB {subject} 1\r\nPING\r\n");
        while this.line().await? != "PONG\r\n" {}
        Ok(this)
    }

    pub(super) fn publish(&mut self, subject: &str, reply: &str, payload: &str) {
        self.unsent += &format!("PUB {subject} {reply} {}\r\n{payload}\r\n", payload.len());
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        self.stream.write_all(self.unsent.as_bytes()).await?;
        self.unsent.clear();
        Ok(())
    }

    /// Fails if the response is an error in JetStream's form.
    pub(super) async fn request(&mut self, subject: &str, payload: &str) -> Result<()> {
        self.publish(subject, &self.inbox.clone(), payload);
        let (_, response) = self.next().await?;
        ensure!(!response.contains("\"error\""), "{subject}: {response}");
        Ok(())
    }

    pub(super) async fn next(&mut self) -> Result<Message> {
        loop {
            let line = self.line().await?;
            match &line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
                ["MSG", _, _, reply @ .., size] => {
                    let mut payload = vec![0; size.parse::<usize>().context("a size")? + 2];
                    self.stream.read_exact(&mut payload).await?;
                    return Ok((
                        reply.first().map(|it| (*it).to_owned()),
                        String::from_utf8(payload)?,
                    ));
                }
                ["PING"] => self.unsent += "PONG\r\n",
                ["INFO", ..] => {}
                _ => bail!("the server sent {line:?}"),
            }
        }
    }

    async fn line(&mut self) -> Result<String> {
        if self.stream.buffer().is_empty() {
            self.flush().await?;
        }
        let mut line = String::new();
        ensure!(self.stream.read_line(&mut line).await? > 0, "the server closed the connection");
        Ok(line)
    }
}
