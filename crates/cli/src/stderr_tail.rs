//! Passes on a command's standard error, and keeps its end as the reason of a failure.

use std::io::{self, PipeReader, PipeWriter, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use atoll_client::JOB_ERROR_BYTES_MAX;
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::Receiver;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

const READ_BYTES: usize = 16 << 10;

/// Reads the standard error of one command.
pub(super) struct StderrTail {
    /// Dropped when the command has exited.
    running: oneshot::Sender<()>,
    task: JoinHandle<Vec<u8>>,
}

impl StderrTail {
    /// Starts to read a pipe, and returns the end to which the command writes.
    pub(super) fn start() -> io::Result<(Self, PipeWriter)> {
        let (reader, writer) = io::pipe()?;
        let (running, exited) = oneshot::channel();
        let task = tokio::spawn(forward(Receiver::from_owned_fd(reader.into())?, exited));
        Ok((Self { running, task }, writer))
    }

    /// Returns the last bytes of a command that has exited, once all its bytes are passed on.
    pub(super) async fn finish(self) -> Vec<u8> {
        drop(self.running);
        self.task.await.unwrap_or_default()
    }
}

/// The exit code, and as much of the end of `stderr` as fits into a job's error.
pub(super) fn failure_reason(code: u8, stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr.trim_ascii());
    let start = format!("exit code {code}{}", if text.is_empty() { "" } else { ": " });
    let excess = (start.len() + text.len()).saturating_sub(JOB_ERROR_BYTES_MAX);
    format!("{start}{}", &text[text.ceil_char_boundary(excess)..])
}

async fn forward(mut pipe: Receiver, mut exited: oneshot::Receiver<()>) -> Vec<u8> {
    let mut tail = Vec::new();
    let mut buffer = vec![0_u8; READ_BYTES];
    loop {
        let read = tokio::select! {
            biased;
            _ = &mut exited => break,
            read = pipe.read(&mut buffer) => read,
        };
        let Ok(length @ 1..) = read else { return tail };
        keep_end(&mut tail, &buffer[..length]);
        write(&buffer[..length]).await;
    }
    // A descendant may keep the pipe open, so only the bytes that it has by now are awaited.
    let mut rest = vec![0_u8; rustix::io::ioctl_fionread(&pipe).unwrap_or(0) as usize];
    if !rest.is_empty() && pipe.read_exact(&mut rest).await.is_ok() {
        keep_end(&mut tail, &rest);
        write(&rest).await;
    }
    let read = rustix::io::read(&pipe, &mut buffer[..]);
    if read != Ok(0) {
        write(&buffer[..read.unwrap_or(0)]).await;
        let _ = forward_for_descendants(pipe);
    }
    tail
}

/// Leaves the pipe to `cat`, so that a process which outlives the worker gets no SIGPIPE.
fn forward_for_descendants(pipe: Receiver) -> io::Result<()> {
    let mut pipe = PipeReader::from(pipe.into_blocking_fd()?);
    let mut cat = Command::new("cat");
    let cat = cat.stdin(pipe.try_clone()?).stdout(io::stderr()).process_group(0).spawn();
    std::thread::Builder::new().spawn(move || match cat {
        Ok(mut cat) => _ = cat.wait(),
        Err(_) => _ = io::copy(&mut pipe, &mut io::stderr()),
    })?;
    Ok(())
}

fn keep_end(tail: &mut Vec<u8>, bytes: &[u8]) {
    tail.extend_from_slice(bytes);
    tail.drain(..tail.len().saturating_sub(JOB_ERROR_BYTES_MAX));
}

/// Ignores errors, because a closed standard error is no reason to fail a job.
async fn write(bytes: &[u8]) {
    let bytes = bytes.to_vec();
    let _ = tokio::task::spawn_blocking(move || io::stderr().write_all(&bytes)).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_keeps_the_code_and_the_end_within_the_limit() {
        assert_eq!(failure_reason(1, b"\n"), "exit code 1");
        for filler in [b'x', 0xff] {
            let mut tail = vec![filler; 5000];
            keep_end(&mut tail, b"end\n");
            let reason = failure_reason(255, &tail);
            assert!(reason.starts_with("exit code 255: ") && reason.ends_with("end"), "{reason}");
            assert!((1022..=1024).contains(&reason.len()), "{}", reason.len());
        }
    }
}
