//! The error codes of JetStream, for its API and for the acknowledgements of published messages.

/// The description of [`JsCode::StreamSealed`].
pub const SEALED: &str = "invalid operation on sealed stream";

macro_rules! codes {
    ($($name:ident = $code:literal, $err_code:literal;)*) => {
        /// A kind of error. JetStream's clients match its numbers.
        #[derive(Clone, Copy)]
        pub enum JsCode {
            $(#[doc = concat!("Its `err_code` is ", $err_code, ".")] $name,)*
        }

        impl JsCode {
            /// The field `code` of an error, which is like an HTTP status.
            pub fn status(self) -> u16 {
                match self { $(Self::$name => $code,)* }
            }

            /// The field `err_code` of an error.
            pub fn err_code(self) -> u16 {
                match self { $(Self::$name => $err_code,)* }
            }
        }
    };
}

codes! {
    // Any request
    BadRequest = 400, 10003;
    Denied = 403, 10003;
    BadDirectGet = 408, 10003;
    DirectGetNotAllowed = 503, 10003;
    Unavailable = 503, 10008;
    InvalidJson = 400, 10025;
    NotEnabled = 503, 10039;
    StorageExceeded = 500, 10047;

    // Streams
    InvalidStream = 500, 10052;
    StreamMismatch = 400, 10056;
    StreamNameInUse = 400, 10058;
    StreamNotFound = 404, 10059;
    SubjectsOverlap = 400, 10065;
    StreamUpdateFailed = 500, 10069;
    StreamReplicas = 500, 10074;
    StreamSealed = 400, 10109;
    PurgeFailed = 500, 10110;
    StreamNameHasPath = 400, 10128;

    // Messages
    MessageNotFound = 404, 10037;
    SequenceNotFound = 400, 10043;
    MessageTooLarge = 400, 10054;
    DeleteFailed = 500, 10057;
    WrongStream = 400, 10060;
    WrongLastId = 400, 10070;
    WrongLastSequence = 400, 10071;
    StoreFailed = 503, 10077;
    RollupFailed = 500, 10111;
    InvalidTtl = 400, 10165;
    TtlDisabled = 400, 10166;

    // Consumers
    ConsumerCreateFailed = 500, 10012;
    ConsumerNameInUse = 400, 10013;
    ConsumerNotFound = 404, 10014;
    DurableMismatch = 400, 10017;
    DurableNotSet = 400, 10018;
    TooManyConsumers = 400, 10026;
    DeliverWildcards = 400, 10079;
    PushMaxWaiting = 400, 10080;
    DeliverCycle = 400, 10081;
    PendingNeedsAck = 400, 10082;
    PullNeedsAck = 400, 10084;
    HeartbeatNeedsPush = 400, 10088;
    FlowControlNeedsPush = 400, 10089;
    InvalidPolicy = 400, 10094;
    InvalidSampling = 400, 10095;
    WorkQueueAck = 400, 10098;
    WorkQueueUnfiltered = 400, 10099;
    WorkQueueNotUnique = 400, 10100;
    WorkQueueDeliverAll = 400, 10101;
    InvalidConsumerName = 400, 10102;
    SmallHeartbeat = 400, 10103;
    FlowControlNeedsHeartbeat = 400, 10108;
    InvalidDeliverSubject = 400, 10112;
    MaxDeliverBackoff = 400, 10116;
    PendingAboveLimit = 400, 10121;
    ConsumerReplicas = 400, 10126;
    ConsumerNameHasPath = 400, 10127;
    FilterMismatch = 400, 10131;
    DuplicateFilters = 400, 10136;
    FiltersOverlap = 400, 10138;
    EmptyFilter = 400, 10139;
    ConsumerExists = 400, 10148;
    ConsumerDoesNotExist = 400, 10149;
    InactiveAboveLimit = 400, 10153;
    Pedantic = 400, 10157;
}
