//! Publish-subscribe between NATS clients on different nodes.

use std::future::IntoFuture as _;
use std::time::Duration;

use atoll_client::{Client, Code, Received, Retention, StreamOptions, SubjectMessage};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::harness::{Process, Signal, eventually, within};

const LONG: Duration = Duration::from_secs(60);
/// Enables all protocol features.
const CONNECT: &str = r#"CONNECT {"verbose":false,"headers":true,"no_responders":true}"#;

/// Three nodes in one process.
struct Nodes {
    process: Process,
    addresses: Vec<String>,
    /// For clients of Atoll.
    client_addresses: Vec<String>,
    folder: TempDir,
}

impl Nodes {
    async fn start() -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let args = ["dev", "--port=0", "--nats-port=0"].map(str::to_owned);
        let mut process = Process::start(folder.path(), "dev", &args);
        let (addresses, client_addresses) = eventually("the cluster is up", LONG, async || {
            let said = process.said();
            assert!(process.ended().is_none(), "it ended: {said}");
            let behind = |words| {
                let address = |line: &str| Some(line.split_once(words)?.1.to_owned());
                let addresses = said.lines().filter_map(address);
                addresses
                    .map(|a| a.split(',').next().map_or(String::new(), str::to_owned))
                    .collect()
            };
            let addresses: (Vec<String>, Vec<String>) = (behind("nats://"), behind("clients "));
            if said.contains("Ctrl-C stops it") { Ok(addresses) } else { Err(said.clone()) }
        })
        .await;
        assert_eq!(addresses.len(), 3, "{}", process.said());
        Self { process, addresses, client_addresses, folder }
    }

    /// A client of each node, once messages arrive between all of them.
    async fn clients(&self) -> [Nats; 3] {
        let mut clients = Vec::new();
        for address in &self.addresses {
            clients.push(Nats::connect(address).await);
        }
        let mut clients: [Nats; 3] = clients.try_into().ok().expect("there are three nodes");
        for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            clients[to].say("SUB ready ready").await;
            clients[to].flush().await;
            // The request is refused until the two nodes are connected.
            let what = format!("node {} reaches node {}", from + 1, to + 1);
            eventually(&what, LONG, async || {
                clients[from].say("SUB inbox ready-inbox\r\nPUB ready inbox 0\r\n").await;
                clients[from].flush().await;
                clients[to].flush().await;
                let refused = std::mem::take(&mut clients[from].received);
                let arrived = std::mem::take(&mut clients[to].received);
                if arrived.is_empty() { Err(format!("{refused:?}")) } else { Ok(()) }
            })
            .await;
            clients[from].say("UNSUB ready-inbox").await;
            clients[to].say("UNSUB ready").await;
            for client in &mut clients {
                client.flush().await;
                client.received.clear();
            }
        }
        clients
    }

    async fn stop(mut self) {
        self.process.send(Signal::Interrupt);
        assert_eq!(self.process.exit_code(LONG).await, 0, "{}", self.process.said());
    }
}

/// The arguments of MSG or HMSG without sizes, and the payload.
type NatsMessage = (String, String);

/// A minimal NATS client.
struct Nats {
    stream: BufReader<TcpStream>,
    received: Vec<NatsMessage>,
}

impl Nats {
    async fn connect(address: &str) -> Self {
        let stream = TcpStream::connect(address).await.expect("the port is open");
        let mut this = Self { stream: BufReader::new(stream), received: Vec::new() };
        let info = this.line().await;
        assert!(info.starts_with("INFO {") && info.contains("\"max_payload\":1048576"), "{info}");
        this.say(CONNECT).await;
        this
    }

    async fn say(&mut self, words: &str) {
        let words = format!("{words}\r\n");
        self.stream.write_all(words.as_bytes()).await.expect("the connection is open");
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        let read = self.stream.read_line(&mut line);
        within("a line", LONG, read).await.expect("the connection is open");
        line.trim_end().to_owned()
    }

    /// Reads one operation. Stores a message; returns any other line.
    async fn next(&mut self) -> Option<String> {
        let line = self.line().await;
        let words: Vec<_> = line.split(' ').collect();
        let sizes = match words[0] {
            "MSG" => 1,
            "HMSG" => 2,
            _ => return Some(line),
        };
        let size: usize = words[words.len() - 1].parse().expect("a size");
        let mut body = vec![0; size + 2];
        self.stream.read_exact(&mut body).await.expect("the message comes whole");
        assert_eq!(body.split_off(size), b"\r\n");
        let name = words[1..words.len() - sizes].join(" ");
        self.received.push((name, String::from_utf8_lossy(&body).into_owned()));
        None
    }

    /// Waits until all sent operations have taken effect; messages are in `received`.
    async fn flush(&mut self) {
        self.say("PING").await;
        loop {
            match self.next().await {
                Some(line) if line == "PONG" => return,
                Some(line) => panic!("{line}"),
                None => {}
            }
        }
    }

    /// Waits for so many messages.
    async fn receive(&mut self, count: usize) -> Vec<NatsMessage> {
        while self.received.len() < count {
            assert_eq!(self.next().await, None);
        }
        std::mem::take(&mut self.received)
    }

    /// What the server sends before it ends the connection.
    async fn rest(mut self) -> String {
        let mut rest = Vec::new();
        // A reset counts as a disconnect.
        let _ = within("the end", LONG, self.stream.read_to_end(&mut rest)).await;
        String::from_utf8_lossy(&rest).into_owned()
    }
}

fn message(name: &str, body: &str) -> NatsMessage {
    (name.to_owned(), body.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_clients_of_different_nodes_talk_with_each_other() {
    let nodes = Nodes::start().await;
    let [mut a, mut b, mut c] = nodes.clients().await;

    // Wildcards and headers, in order.
    a.say("SUB orders.*.created 1\r\nSUB orders.> 2\r\nSUB other 3").await;
    a.flush().await;
    b.say("HPUB orders.eu.created 18 20\r\nNATS/1.0\r\na: b\r\n\r\n17").await;
    b.say("PUB orders 1\r\nx\r\nPUB orders.us 2\r\n18").await;
    let mut received = a.receive(3).await;
    received[..2].sort();
    let with_headers = "NATS/1.0\r\na: b\r\n\r\n17";
    let expected = [
        message("orders.eu.created 1", with_headers),
        message("orders.eu.created 2", with_headers),
        message("orders.us 2", "18"),
    ];
    assert_eq!(received, expected);

    // One member of a queue gets a message, wherever the members are.
    a.say("SUB work q 4\r\nSUB work q 5").await;
    b.say("SUB work q 6").await;
    a.flush().await;
    b.flush().await;
    for number in 0..200 {
        c.say(&format!("PUB work 3\r\n{number:03}")).await;
    }
    let mut numbers = Vec::new();
    while numbers.len() < 200 {
        a.flush().await;
        b.flush().await;
        let both = [&mut a, &mut b].map(|client| std::mem::take(&mut client.received));
        numbers.extend(both.into_iter().flatten().map(|(_, body)| body));
    }
    numbers.sort();
    assert!(numbers.iter().map(|n| n.parse::<u32>().expect("a number")).eq(0..200), "{numbers:?}");

    // A request and its response; then one without responders.
    c.say("SUB inbox.* 7\r\nPUB work inbox.1 3\r\nnow").await;
    let mut has_responded = false;
    while !has_responded {
        for client in [&mut a, &mut b] {
            client.flush().await;
            if let Some((name, body)) = client.received.pop() {
                assert!(name.ends_with(" inbox.1") && body == "now", "{name} {body}");
                client.say("PUB inbox.1 5\r\n12:00").await;
                has_responded = true;
            }
        }
    }
    c.say("PUB nobody inbox.2 0\r\n").await;
    let mut received = c.receive(2).await;
    received.sort();
    let refusal = "NATS/1.0 503\r\nNats-Subject: nobody\r\n\r\n";
    assert_eq!(received, [message("inbox.1 7", "12:00"), message("inbox.2 7", refusal)]);

    // A subscription that ends after two messages.
    c.say("SUB few 8\r\nUNSUB 8 2").await;
    c.flush().await;
    a.say("PUB few 1\r\n1\r\nPUB few 1\r\n2\r\nPUB few 1\r\n3\r\nPUB inbox.end 0\r\n").await;
    let received = c.receive(3).await;
    assert_eq!(
        received,
        [message("few 8", "1"), message("few 8", "2"), message("inbox.end 7", "")]
    );
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nats_client_learns_the_nodes_and_that_its_own_stops() {
    let mut ports = crate::harness::Ports::new();
    let addresses = [(); 2].map(|()| format!("127.0.0.1:{}", ports.reserve()));
    let mut cluster = crate::harness::Cluster::prepare(2, &[]);
    cluster.set_variables(1, vec![("ATOLL_NATS_LISTEN".into(), addresses[0].clone())]);
    cluster.start_all();
    cluster.ready().await;
    let mut client = Nats::connect(&addresses[0]).await;
    client.say("CONNECT {\"verbose\":false,\"protocol\":1}\r\nPING").await;
    assert_eq!(client.line().await, "PONG");
    let mut next_info = async || -> serde_json::Value {
        serde_json::from_str(client.line().await.strip_prefix("INFO ").unwrap()).unwrap()
    };
    cluster.kill_node(2);
    cluster.set_variables(2, vec![("ATOLL_NATS_LISTEN".into(), addresses[1].clone())]);
    cluster.start_node(2);
    while next_info().await["connect_urls"] != serde_json::json!(addresses) {}
    cluster.send(1, Signal::Terminate);
    let last = next_info().await;
    assert_eq!((&last["ldm"], &last["connect_urls"]), (&true.into(), &addresses[1..].into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_or_slow_nats_client_is_isolated() {
    let nodes = Nodes::start().await;
    let [mut a, mut b, _] = nodes.clients().await;
    let long = format!("SUB {} 1", "a".repeat(5000));
    let broken = [
        ("GET / HTTP/1.1", "-ERR 'Unknown Protocol Operation'\r\n"),
        ("PUB a 1\r\nxyz", "-ERR 'Unknown Protocol Operation'\r\n"),
        ("PUB a 1048577", "-ERR 'Maximum Payload Violation'\r\n"),
        (&long, "-ERR 'maximum control line exceeded'\r\n"),
        (
            r#"CONNECT {"verbose":false,"no_responders":true}"#,
            "-ERR 'no responders requires headers support'\r\n",
        ),
    ];
    for (words, expected) in broken {
        let mut client = Nats::connect(&nodes.addresses[0]).await;
        client.say(words).await;
        assert_eq!(client.rest().await, expected, "{words:.50}");
    }
    // An invalid subject fails the subscription, not the connection.
    a.say("SUB a..b 1").await;
    assert_eq!(a.next().await.as_deref(), Some("-ERR 'Invalid Subject'"));
    a.say("PUB a..b 0\r\n\r\nSUB large.end 2").await;
    let refusal =
        r#"-ERR 'Permissions Violation for Publish to "a..b": subject "a..b" has an empty token'"#;
    assert_eq!(a.next().await.as_deref(), Some(refusal));
    a.flush().await;

    let mut slow = Nats::connect(&nodes.addresses[0]).await;
    slow.say("SUB large.> 1").await;
    slow.flush().await;
    // More than its buffers hold, here and in the kernel.
    let payload = "x".repeat(1 << 20);
    for _ in 0..60 {
        b.say(&format!("PUB large.part {}\r\n{payload}", payload.len())).await;
    }
    b.say("PUB large.end 0\r\n").await;
    assert_eq!(a.receive(1).await, [message("large.end 2", "")]);
    let rest = slow.rest().await;
    assert!(!rest.contains("large.end") && !rest.contains("-ERR"), "it was left");
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_atoll_publish_subscribe_and_request() {
    let nodes = Nodes::start().await;
    let [mut nats, _, _] = nodes.clients().await;
    let connect = async |node: usize| {
        let client = Client::connect([&nodes.client_addresses[node]]).await;
        client.expect("the cluster is there")
    };
    let (first, second) = (connect(0).await, connect(1).await);
    let mut orders = first.subscribe("orders.*.created").start().await.expect("a subscription");
    let published = second.publish("orders.eu.created", "17").header("Trace", "a").reply("r").await;
    published.expect("it is published");
    let expected = SubjectMessage {
        subject: "orders.eu.created".to_owned(),
        reply: "r".to_owned(),
        headers: vec![("Trace".to_owned(), "a".to_owned())],
        payload: "17".into(),
    };
    assert_eq!(orders.next().await, Ok(Received::Message(expected)));

    // A client of NATS responds; a subject without subscribers is refused at once.
    nats.say("SUB time.now 1").await;
    nats.flush().await;
    let responds = async {
        let (name, _) = nats.receive(1).await.remove(0);
        let reply = name.split(' ').next_back().expect("a subject for the response");
        nats.say(&format!("PUB {reply} 5\r\n12:00")).await;
    };
    let (response, ()) = tokio::join!(second.request("time.now", "").into_future(), responds);
    assert_eq!(&response.expect("a response").payload[..], b"12:00");
    let refused = second.request("nobody", "").await.expect_err("nobody subscribes");
    assert_eq!(
        (refused.code, &*refused.message),
        (Code::NotFound, "no responders for subject nobody")
    );
    let invalid = second.publish("a..b", "").await.expect_err("it is no subject");
    assert_eq!(invalid.message, r#"subject "a..b" has an empty token"#);
    let large = second.publish("a", vec![0; (1 << 20) + 1]).await.expect_err("it is too large");
    assert_eq!(large.message, "message has 1048577 bytes, limit 1048576");

    // The same by commands.
    let run = |name: &str, args: &[&str]| {
        let mut args: Vec<_> = args.iter().map(|&arg| arg.to_owned()).collect();
        args.push(format!("--endpoints={}", nodes.client_addresses[2]));
        Process::start(nodes.folder.path(), name, &args)
    };
    let mut subscriber = run("sub", &["sub", "shop.>", "--count=1"]);
    eventually("it subscribes", LONG, async || {
        let said = subscriber.said();
        if said.contains("subscribed") { Ok(()) } else { Err(said) }
    })
    .await;
    let mut publisher = run("pub", &["pub", "shop.open", "now", "-H", "by:me"]);
    assert_eq!(publisher.exit_code(LONG).await, 0, "{}", publisher.said());
    assert_eq!(subscriber.exit_code(LONG).await, 0, "{}", subscriber.said());
    assert!(subscriber.said().contains("shop.open  now  (by: me)"), "{}", subscriber.said());
    let mut request = run("request", &["request", "nobody"]);
    assert_eq!(request.exit_code(LONG).await, 1, "{}", request.said());
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subjects_feed_a_stream_once_and_in_order() -> Result<(), atoll_client::Failure> {
    let nodes = Nodes::start().await;
    let stream = Client::connect(&nodes.client_addresses).await?.stream("events");
    let (retention, max_messages) = (Retention::Work, Some(101));
    let options = StreamOptions { retention, max_messages, ..StreamOptions::default() };
    stream.create_with_subjects(options, &["orders.>", "orders.*"]).await?;
    let [mut a, mut b, mut c] = nodes.clients().await;
    c.say("SUB orders.eu 1").await;
    c.flush().await;

    for number in 100..200 {
        a.say(&format!("PUB orders.eu 3\r\n{number}")).await;
    }
    let with_id = "SUB ack 1\r\nHPUB orders.us ack 28 31\r\nNATS/1.0\r\nNats-Msg-Id: 7\r\n\r\n200";
    a.say(with_id).await;
    assert_eq!(a.receive(1).await, [message("ack 1", r#"{"stream":"events","seq":101}"#)]);
    b.say(&with_id.replace("ack", "other")).await;
    assert_eq!(b.receive(1).await[0].1, r#"{"stream":"events","seq":101,"duplicate":true}"#);
    b.say("PUB orders.us other 1\r\nx").await;
    let (_, full) = b.receive(1).await.remove(0);
    assert!(full.contains("10077") && full.contains("is full: 101 messages, limit 101"), "{full}");
    assert_eq!(c.receive(100).await.len(), 100);

    let (page, _) = stream.read().start().next_page().await.expect("it has messages")?;
    let bodies: Vec<_> = page.messages.iter().map(|it| it.body.clone()).collect();
    assert_eq!(bodies, (100..=200).map(|n| n.to_string()).collect::<Vec<_>>());
    assert_eq!(page.messages[100].subject, "orders.us");
    stream.delete().await?;
    assert!(stream.subjects().is_empty());
    nodes.stop().await;
    Ok(())
}
