//! Traces, as a receiver with OpenTelemetry's own schema decodes them.

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value::StringValue;
use prost::Message as _;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;
use crate::harness::within;

/// Receives one export.
async fn receive(listener: &TcpListener) -> ExportTraceServiceRequest {
    let mut stream = BufReader::new(listener.accept().await.expect("a connection").0);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert!(stream.read_line(&mut head).await.expect("a line") > 0, "{head}");
    }
    assert!(head.starts_with("POST /v1/traces") && head.contains("x-team: storage"), "{head}");
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.expect("a length")];
    stream.read_exact(&mut body).await.expect("a body");
    let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    stream.write_all(response).await.expect("a response");
    ExportTraceServiceRequest::decode(&body[..]).expect("OTLP")
}

fn text<'a>(attributes: &'a [KeyValue], name: &str) -> &'a str {
    let found = attributes.iter().find(|it| it.key == name);
    match found.and_then(|it| it.value.as_ref()?.value.as_ref()) {
        Some(StringValue(text)) => text,
        _ => "",
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn span_continues_the_callers_trace() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = Cluster::prepare(1, &[]);
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", &*format!("http://{}", listener.local_addr().unwrap())),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-team=storage"),
        ("OTEL_TRACES_SAMPLER", "parentbased_always_off"),
        ("OTEL_BSP_SCHEDULE_DELAY", "20"),
        // As in a container without root certificates.
        ("SSL_CERT_FILE", "/dev/null"),
        ("SSL_CERT_DIR", ""),
        ("NO_PROXY", "127.0.0.1"),
    ];
    cluster.set_variables(1, variables.map(|(name, value)| (name.into(), value.into())).into());
    cluster.start_all();
    cluster.ready().await;
    let caller = Caller::anonymous(&cluster.client_address(1));
    open_etcd(&caller).await;
    let parent = format!("00-{}-{}-01", "ab".repeat(16), "cd".repeat(8));
    let mut kv = KvClient::new(caller.channel.clone());
    let mut put = caller.request(etcd::PutRequest { key: "traced".into(), ..Default::default() });
    put.metadata_mut().insert("traceparent", parent.parse().unwrap());
    kv.put(put).await.unwrap();
    let mut get = caller.request(etcd::RangeRequest { key: "traced".into(), ..Default::default() });
    get.metadata_mut().insert("traceparent", parent.parse().unwrap());
    kv.range(get).await.unwrap();
    let (header, body) =
        (format!("traceparent: {parent}\r\n"), serde_json::json!({ "key": "dHJhY2Vk" }));
    let address = cluster.client_address(1);
    assert_eq!(
        crate::harness::http_json(&address, "POST /v3/kv/put", &header, &body).unwrap().0,
        200
    );

    let mut spans = Vec::new();
    while spans.len() < 3 {
        for it in within("an export", LONG, receive(&listener)).await.resource_spans {
            assert_eq!(text(&it.resource.unwrap().attributes, "service.name"), "atoll");
            spans.extend(it.scope_spans.into_iter().flat_map(|it| it.spans));
        }
    }
    assert_eq!(Vec::from_iter(spans.iter().map(|it| &*it.name)), ["KV.Put", "KV.Range", "KV.Put"]);
    for span in spans {
        assert!(span.trace_id == [0xab; 16] && span.parent_span_id == [0xcd; 8], "{span:?}");
        assert!(span.start_time_unix_nano < span.end_time_unix_nano, "{span:?}");
        let found = ["db.namespace", "atoll.keys"].map(|name| text(&span.attributes, name));
        assert_eq!(found, ["etcd", "..."]);
    }
}
