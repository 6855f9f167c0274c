//! The description of every call of JetStream. A call that is not listed is refused.

use atoll_client::Action::{self, Read, ReadWrite};

/// The properties of one call.
pub struct CallDescription {
    /// `*` stands for one argument, and `>` for any number. The first argument names the stream.
    pub subject: &'static str,
    /// Its name in the slow log and in metrics.
    pub name: &'static str,
    /// The type of its response in JSON; `None` if it responds with messages or a status.
    pub(super) response: Option<&'static str>,
    pub(super) handler: Handler,
    /// It may search a whole stream, and is safe to interrupt.
    pub(super) is_search: bool,
}

/// What serves a call, and which checked streams that gets.
#[derive(Clone, Copy)]
pub(super) enum Handler {
    /// Acknowledgements are settled in batches, with the right [`ACK_RIGHT`] on their stream.
    Ack,
    /// It gets no stream, and only lets deliveries to its own connection go on.
    FlowControl,
    /// It gets the streams that the caller may read.
    Account(AccountCall),
    /// It gets the stream that the subject names, if the caller has this right on it.
    Stream(Action, StreamCall),
}

/// A call about all streams of the caller's keyspace.
#[derive(Clone, Copy)]
pub(super) enum AccountCall {
    Info,
    StreamNames,
    StreamList,
}

/// A call about one stream or its consumers.
#[derive(Clone, Copy)]
pub(super) enum StreamCall {
    Create,
    Update,
    Info,
    Delete,
    Purge,
    GetMessage,
    GetDirectly,
    DeleteMessage,
    CreateConsumer,
    CreateDurableConsumer,
    ConsumerNames,
    ConsumerList,
    ConsumerInfo,
    DeleteConsumer,
    PauseConsumer,
    Pull,
}

/// The right that an acknowledgement needs on its stream.
pub(super) const ACK_RIGHT: Action = ReadWrite;

/// The name of the calls that have none of their own.
pub(super) const OTHER: &str = "Other";

/// All calls, the most frequent first.
pub const CALLS: &[CallDescription] = {
    use StreamCall as It;
    &[
        call("$JS.ACK.>", "ACK", Handler::Ack),
        on("$JS.API.CONSUMER.MSG.NEXT.*.*", "CONSUMER.MSG.NEXT", ReadWrite, It::Pull),
        on("$JS.API.DIRECT.GET.*.>", "DIRECT.GET", Read, It::GetDirectly).search(),
        call("$JS.FC.*.*.*", OTHER, Handler::FlowControl),
        call("$JS.API.INFO", "INFO", Handler::Account(AccountCall::Info)).json("account_info"),
        call("$JS.API.STREAM.NAMES", "STREAM", Handler::Account(AccountCall::StreamNames))
            .json("stream_names"),
        call("$JS.API.STREAM.LIST", "STREAM", Handler::Account(AccountCall::StreamList))
            .json("stream_list"),
        // Clients repeat this call for a stream that exists. For a new one, the check of its
        // subjects asks for the right to write.
        on("$JS.API.STREAM.CREATE.*", "STREAM.CREATE", Read, It::Create).json("stream_create"),
        on("$JS.API.STREAM.UPDATE.*", "STREAM.UPDATE", ReadWrite, It::Update).json("stream_update"),
        on("$JS.API.STREAM.INFO.*", "STREAM.INFO", Read, It::Info).json("stream_info").search(),
        on("$JS.API.STREAM.DELETE.*", "STREAM.DELETE", ReadWrite, It::Delete).json("stream_delete"),
        on("$JS.API.STREAM.PURGE.*", "STREAM.PURGE", ReadWrite, It::Purge).json("stream_purge"),
        on("$JS.API.STREAM.MSG.GET.*", "STREAM.MSG.GET", Read, It::GetMessage)
            .json("stream_msg_get")
            .search(),
        on("$JS.API.STREAM.MSG.DELETE.*", "STREAM.MSG.DELETE", ReadWrite, It::DeleteMessage)
            .json("stream_msg_delete"),
        on("$JS.API.CONSUMER.CREATE.*.>", "CONSUMER.CREATE", ReadWrite, It::CreateConsumer)
            .json("consumer_create"),
        on("$JS.API.CONSUMER.DURABLE.CREATE.*.>", "CONSUMER", ReadWrite, It::CreateDurableConsumer)
            .json("consumer_create"),
        on("$JS.API.CONSUMER.NAMES.*", "CONSUMER", Read, It::ConsumerNames).json("consumer_names"),
        on("$JS.API.CONSUMER.LIST.*", "CONSUMER", Read, It::ConsumerList)
            .json("consumer_list")
            .search(),
        on("$JS.API.CONSUMER.INFO.*.*", "CONSUMER.INFO", Read, It::ConsumerInfo)
            .json("consumer_info")
            .search(),
        on("$JS.API.CONSUMER.DELETE.*.*", "CONSUMER.DELETE", ReadWrite, It::DeleteConsumer)
            .json("consumer_delete"),
        on("$JS.API.CONSUMER.PAUSE.*.*", "CONSUMER", ReadWrite, It::PauseConsumer)
            .json("consumer_pause"),
    ]
};

const fn call(subject: &'static str, name: &'static str, handler: Handler) -> CallDescription {
    CallDescription { subject, name, response: None, handler, is_search: false }
}

const fn on(
    subject: &'static str,
    name: &'static str,
    right: Action,
    kind: StreamCall,
) -> CallDescription {
    call(subject, name, Handler::Stream(right, kind))
}

impl CallDescription {
    /// Returns the call that a subject makes, and its arguments.
    pub(super) fn find(subject: &str) -> Option<(&'static Self, Vec<&str>)> {
        CALLS.iter().find_map(|call| Some((call, call.arguments_in(subject)?)))
    }

    fn arguments_in<'a>(&self, subject: &'a str) -> Option<Vec<&'a str>> {
        let mut tokens = subject.split('.');
        let mut arguments = Vec::new();
        for expected in self.subject.split('.') {
            match expected {
                ">" => arguments.extend(&mut tokens),
                "*" => arguments.push(tokens.next()?),
                word if tokens.next() == Some(word) => {}
                _ => return None,
            }
        }
        tokens.next().is_none().then_some(arguments)
    }

    const fn json(self, response: &'static str) -> Self {
        Self { response: Some(response), ..self }
    }

    const fn search(self) -> Self {
        Self { is_search: true, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_must_have_all_arguments_and_no_more() {
        let arguments = |subject| CallDescription::find(subject).map(|(_, found)| found);
        assert_eq!(arguments("$JS.API.CONSUMER.INFO.s.c"), Some(vec!["s", "c"]));
        assert_eq!(arguments("$JS.API.DIRECT.GET.s"), Some(vec!["s"]));
        assert_eq!(arguments("$JS.API.DIRECT.GET.s.a.b"), Some(vec!["s", "a", "b"]));
        assert_eq!(arguments("$JS.API.CONSUMER.INFO.s"), None);
        assert_eq!(arguments("$JS.API.STREAM.INFO.s.c"), None);
    }
}
