//! The HTTP routes on the client port.

use std::io::{Read as _, Write as _};

use crate::harness::Cluster;

#[tokio::test]
async fn client_port_serves_etcds_routes() {
    let cluster = Cluster::start(1, &[]).await;
    for (request, accept, status, part) in [
        ("GET /health?serializable=true&exclude=NOSPACE", "*/*", 200, r#""health":"true""#),
        ("GET /livez", "*/*", 200, "ok"),
        ("HEAD /readyz", "*/*", 200, "content-length: 2"),
        ("POST /health", "*/*", 405, "allow: GET"),
        ("GET /unknown", "*/*", 404, "not found"),
        ("POST /v3/kv/range", "*/*", 400, "key is not provided"),
        ("GET /v3/kv/range", "*/*", 405, "allow: POST"),
        ("GET /metrics", "application/openmetrics-text,text/plain", 200, "# EOF"),
        ("GET /metrics", "text/plain", 200, "# TYPE atoll_requests_total counter"),
        ("GET /metrics", "text/plain", 200, r#"_bucket{le="0.000002"}"#),
    ] {
        let mut stream = std::net::TcpStream::connect(cluster.client_address(1)).expect("a node");
        let head = format!("{request} HTTP/1.0\r\nAccept: {accept}\r\n\r\n");
        stream.write_all(head.as_bytes()).expect("a request");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");
        assert!(response.starts_with(&format!("HTTP/1.0 {status}")), "{request}: {response}");
        assert!(response.contains(part), "{request}: {response}");
    }
}
