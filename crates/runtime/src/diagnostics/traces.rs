//! Exports a span for each request over OTLP, if the standard variables name a receiver.

use std::collections::HashMap;
use std::time::{Duration, UNIX_EPOCH};

use atoll_base::NodeId;
use atoll_wire::v1 as pb;
use opentelemetry::propagation::TextMapPropagator as _;
use opentelemetry::trace::{Span as _, SpanKind, Status, Tracer as _, TracerProvider as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};

/// How long a stopping node waits for the export of its last spans.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// The default of the specification.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The exporter of one node. It has its own thread and a bounded queue, and drops what does not fit.
pub(super) struct Traces {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok()?.trim().to_ascii_lowercase();
    (!value.is_empty()).then_some(value)
}

/// A setting of the exporter, for which traces may have their own variable.
fn exporter_setting(name: &str) -> Option<String> {
    variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}"))
        .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
}

fn exporter(endpoint: &str) -> anyhow::Result<SpanExporter> {
    if let Some(other) = exporter_setting("PROTOCOL").filter(|it| it != "http/protobuf") {
        anyhow::bail!("the protocol is {other}, and only http/protobuf is supported");
    }
    #[allow(deprecated, reason = "the other provider needs a large C library")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = || SpanExporter::builder().with_http();
    match builder().build() {
        // Plain HTTP also works on a host without root certificates.
        Err(_) if endpoint.starts_with("http://") => {
            let client = reqwest::blocking::Client::builder().tls_certs_only([]);
            // The blocking client can't be built on a thread of the runtime.
            let client = std::thread::spawn(|| client.timeout(EXPORT_TIMEOUT).build()).join();
            let client =
                client.map_err(|_| anyhow::anyhow!("the HTTP client can't be built"))??;
            Ok(builder().with_http_client(client).build()?)
        }
        built => Ok(built?),
    }
}

impl Traces {
    /// A wrong variable does not stop the node: it may be meant for another program.
    pub(super) fn from_environment(node: NodeId) -> Option<Self> {
        let is_off = variable("OTEL_SDK_DISABLED").is_some_and(|it| it == "true")
            || variable("OTEL_TRACES_EXPORTER").is_some_and(|it| !it.contains("otlp"));
        let endpoint = exporter_setting("ENDPOINT").filter(|_| !is_off)?;
        let exporter = exporter(&endpoint)
            .inspect_err(|error| tracing::warn!("traces are not exported: {error}"))
            .ok()?;
        let mut resource = Resource::builder().with_attributes([
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
            KeyValue::new("atoll.node", node.0 as i64),
        ]);
        let attributes = variable("OTEL_RESOURCE_ATTRIBUTES").unwrap_or_default();
        if variable("OTEL_SERVICE_NAME").is_none() && !attributes.contains("service.name=") {
            resource = resource.with_service_name("atoll");
        }
        let provider = SdkTracerProvider::builder().with_resource(resource.build());
        let provider = provider.with_batch_exporter(exporter).build();
        Some(Self { tracer: provider.tracer("atoll"), provider })
    }

    /// Exports the span of a request that has just ended, if the sampler chooses it.
    pub(super) fn export(
        &self,
        (call, took): (&'static str, Duration),
        traceparent: Option<&str>,
        describe: impl FnOnce() -> pb::SlowRequest,
    ) {
        let headers: HashMap<_, _> =
            traceparent.map(|it| ("traceparent".to_owned(), it.to_owned())).into_iter().collect();
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &headers);
        let end = std::time::SystemTime::now();
        let span = self.tracer.span_builder(call).with_kind(SpanKind::Server);
        let span = span.with_start_time(end.checked_sub(took).unwrap_or(UNIX_EPOCH));
        let mut span = span.start_with_context(&self.tracer, &parent);
        if span.is_recording() {
            let request = describe();
            if !request.failure.is_empty() {
                span.set_status(Status::error(request.failure.clone()));
            }
            span.set_attributes(attributes(request));
        }
        span.end_with_timestamp(end);
    }

    /// Exports the last spans. Blocks.
    pub(super) fn shut_down(&self) {
        if let Err(error) = self.provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT) {
            tracing::warn!(%error, "the last traces were not exported");
        }
    }
}

fn attributes(it: pb::SlowRequest) -> impl Iterator<Item = KeyValue> {
    let from = it.requester.unwrap_or_default();
    let texts = [
        ("db.system.name", "atoll".to_owned()),
        ("db.operation.name", it.call),
        ("atoll.keys", it.keys.as_ref().map(super::keys::logged).unwrap_or_default()),
        ("db.namespace", it.keys.unwrap_or_default().keyspace),
        ("error.type", it.failure),
        ("user.name", from.user),
        ("client.address", from.address),
        ("atoll.client.name", from.name),
        ("atoll.api", it.api),
    ];
    let numbers = [
        ("atoll.request_bytes", it.request_bytes),
        ("atoll.response_bytes", it.response_bytes),
        ("atoll.gateway_us", it.gateway_us),
        ("atoll.queue_us", it.queue_us),
        ("atoll.consensus_us", it.consensus_us),
        ("atoll.disk_us", it.disk_us),
        ("atoll.apply_us", it.apply_us),
    ];
    let texts = texts.into_iter().filter(|(_, text)| !text.is_empty());
    let numbers = numbers.map(|(name, number)| KeyValue::new(name, number as i64));
    texts.map(|(name, text)| KeyValue::new(name, text)).chain(numbers)
}
