//! `pub` and `request`.

use std::ffi::OsString;

use clap::Args;

use super::connect::ConnectArgs;
use super::exit::{Ended, Problem};
use super::subscribe::message_json;
use super::text::TextArgs;

/// The message to publish.
#[derive(Args)]
struct MessageArgs {
    /// Subject, for example orders.eu.created
    subject: String,
    /// Message payload
    #[arg(default_value = "", allow_negative_numbers = true)]
    message: OsString,
    /// Message header; may be repeated
    #[arg(long = "header", short = 'H', value_name = "NAME:VALUE")]
    headers: Vec<String>,
}

impl MessageArgs {
    /// Headers as names and values.
    fn headers(&self) -> Result<Vec<(String, String)>, Problem> {
        let header = |text: &String| match text.split_once(':') {
            Some((name, value)) => Ok((name.to_owned(), value.trim_start().to_owned())),
            None => Err(Problem::usage(format!("--header {text:?} is not NAME:VALUE"))),
        };
        self.headers.iter().map(header).collect()
    }
}

/// `atoll pub`.
#[derive(Args)]
pub struct PublishArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    text: TextArgs,
    #[command(flatten)]
    message: MessageArgs,
    /// Reply subject
    #[arg(long, value_name = "SUBJECT")]
    reply: Option<String>,
}

impl PublishArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let headers = self.message.headers()?;
        let payload = self.text.encoding().decode(&self.message.message)?;
        let client = self.connect.client().await?;
        let message = client.publish(self.message.subject, payload);
        let message = headers.into_iter().fold(message, |m, (name, value)| m.header(name, value));
        message.reply(self.reply.unwrap_or_default()).await?;
        client.flush().await?;
        Ok(Ended::Success)
    }
}

/// `atoll request`.
#[derive(Args)]
pub struct RequestArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    text: TextArgs,
    #[command(flatten)]
    message: MessageArgs,
}

impl RequestArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let headers = self.message.headers()?;
        let encoding = self.text.encoding();
        let payload = encoding.decode(&self.message.message)?;
        let client = self.connect.client().await?;
        let request = client.request(self.message.subject, payload);
        let request = headers.into_iter().fold(request, |r, (name, value)| r.header(name, value));
        let response = request.await?;
        let object = message_json(&response, encoding);
        self.connect.output.print(object, encoding.show(&response.payload))?;
        Ok(Ended::Success)
    }
}
