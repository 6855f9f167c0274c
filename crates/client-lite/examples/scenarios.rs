//! The Rust program of the scenarios that every library passes. `scenarios/README.md` defines it.

use std::error::Error;
use std::io::stdin;
use std::str::from_utf8;
use std::time::Duration;

use atoll_client_lite::{
    Client, Code, Delivery, EventKind, Failure, Keys, Keyspace, NewMessage, Options,
};

const TIMEOUT: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(2);

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

#[tokio::main]
async fn main() -> Outcome {
    let endpoints = std::env::var("ATOLL_ENDPOINTS")?;
    let options = Options { timeout: TIMEOUT, ..Options::default() };
    let builder = Client::builder().addresses(endpoints.split(',')).options(options);
    let client = builder.connect().await?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["accept", orders] => accept(&client, orders).await,
        ["charge", orders, accounts] => charge(&client, orders, accounts).await,
        ["hold", keyspace] => hold(&client.keyspace(keyspace)).await,
        ["write", keyspace] => write(&client.keyspace(keyspace)).await,
        ["watch", keyspace] => watch(&client.keyspace(keyspace)).await,
        _ => Err(format!("unknown role: {arguments:?}").into()),
    }
}

async fn accept(client: &Client, orders: &str) -> Outcome {
    println!("ready");
    while let Some(order) = read_line()? {
        let [id, _, _] = fields(&order)?;
        let is_new = client.transaction(async |txn| {
            if txn.get(orders, id.to_owned()).await?.is_some() {
                return Ok(false);
            }
            txn.put(orders, id.to_owned(), "open");
            txn.publish(orders, "to-charge", message(&order));
            Ok(true)
        });
        println!("{}", if is_new.await? { "accepted" } else { "known" });
    }
    Ok(())
}

async fn charge(client: &Client, orders: &str, accounts: &str) -> Outcome {
    let consumer = client.keyspace(orders).stream("to-charge").consumer("charger");
    let mut worker = consumer.prefetch(4).tries(0).ttl(TTL).start().await?;
    println!("ready");
    while let Some(job) = worker.next().await {
        charge_order(client, orders, accounts, &job?).await?;
    }
    Ok(())
}

async fn charge_order(client: &Client, orders: &str, accounts: &str, job: &Delivery) -> Outcome {
    let [id, customer, cents] = fields(from_utf8(&job.message().body)?)?;
    let cents: u64 = cents.parse()?;
    let charged = client.transaction(async |txn| {
        let owed = txn.get(accounts, customer.to_owned()).await?.unwrap_or_default();
        let owed: u64 = String::from_utf8_lossy(&owed).parse().unwrap_or(0);
        txn.put(accounts, customer.to_owned(), (owed + cents).to_string());
        txn.put(orders, id.to_owned(), "charged");
        txn.publish(accounts, "receipts", message(id));
        txn.ack(job);
        Ok(())
    });
    println!("{} {id}", if is_refused(charged.await)? { "refused" } else { "charged" });
    Ok(())
}

async fn hold(keyspace: &Keyspace) -> Outcome {
    println!("ready");
    while let Some(line) = read_line()? {
        if line != "acquire" {
            return Err(format!("expected acquire, got {line}").into());
        }
        let held = keyspace.lock("report").ttl(TTL).acquire().await?;
        println!("held {}", held.token());
        let guarded = keyspace.clone().guarded_by(held.guard());
        while let Some(line) = read_line()?.filter(|line| line != "release") {
            let [_, key] = fields(&line)?;
            let put = guarded.put(key.to_owned(), held.token().to_string()).await;
            println!("{}", if is_refused(put)? { "refused" } else { "written" });
        }
        is_refused(held.release().await)?;
        println!("released");
    }
    Ok(())
}

async fn write(keyspace: &Keyspace) -> Outcome {
    println!("ready");
    while let Some(line) = read_line()? {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["put", key, value] => _ = keyspace.put(key.to_owned(), value.to_owned()).await?,
            ["delete", key] => _ = keyspace.delete(key.to_owned()).await?,
            _ => return Err(format!("expected put or delete, got {line}").into()),
        }
        println!("written");
    }
    Ok(())
}

async fn watch(keyspace: &Keyspace) -> Outcome {
    let mut watch = keyspace.watch(Keys::prefix("key/")).start().await?;
    println!("ready");
    while let Some(changes) = watch.next().await {
        for event in changes?.events {
            let key = from_utf8(&event.key)?;
            match &event.kind {
                EventKind::Put(record) => println!("put {key} {}", from_utf8(&record.value)?),
                EventKind::Delete => println!("delete {key}"),
            }
        }
    }
    Ok(())
}

/// Blocks only the main thread. The client renews its leases on the runtime's other threads.
fn read_line() -> Outcome<Option<String>> {
    Ok(stdin().lines().next().transpose()?)
}

fn fields<const N: usize>(line: &str) -> Outcome<[&str; N]> {
    let fields: Vec<&str> = line.split(' ').collect();
    fields.try_into().map_err(|_| format!("expected {N} fields, got {line}").into())
}

fn message(body: &str) -> NewMessage {
    NewMessage { body: body.to_owned().into(), ..NewMessage::default() }
}

/// Whether a call was refused because its lock or message was lost.
fn is_refused<T>(result: Result<T, Failure>) -> Result<bool, Failure> {
    match result {
        Ok(_) => Ok(false),
        Err(failure) if failure.code == Code::PreconditionFailed => Ok(true),
        Err(failure) => Err(failure),
    }
}
