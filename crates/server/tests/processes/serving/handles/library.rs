//! The long-lived handles of the client library.

use atoll_client::{Keys, Received};

use super::{ELECTION, KEY, Place, Run, STREAM, SUBJECT, TTL, Told};

pub(super) const ALL: &[(&str, Run)] = &[
    ("watch", |place| Box::pin(watch(place))),
    ("cache", |place| Box::pin(cache(place))),
    ("lock", |place| Box::pin(lock(place))),
    ("election", |place| Box::pin(election(place))),
    ("lease", |place| Box::pin(lease(place))),
    ("worker", |place| Box::pin(worker(place))),
    ("reader", |place| Box::pin(reader(place))),
    ("subscription", |place| Box::pin(subscription(place))),
];

async fn watch(place: Place) -> Result<(), Told> {
    let mut watch = place.client.keyspace("default").watch(Keys::one(KEY)).start().await?;
    while let Some(response) = watch.next().await {
        for event in response?.events {
            if let atoll_client::EventKind::Put(record) = event.kind {
                place.saw(record.value);
            }
        }
    }
    Ok(())
}

async fn cache(mut place: Place) -> Result<(), Told> {
    let cache = place.client.cached("default").start().await?;
    loop {
        place.next_round().await?;
        cache.get(KEY).await?.into_iter().for_each(|pair| place.saw(pair.value));
    }
}

async fn lock(mut place: Place) -> Result<(), Told> {
    let held = place.client.lock(place.name.clone()).ttl(TTL).acquire().await?;
    let guarded = place.client.keyspace("default").guarded_by(held.guard());
    loop {
        let round = place.next_round().await?;
        guarded.put(place.name.clone(), "held").await?;
        place.saw(round);
    }
}

async fn election(place: Place) -> Result<(), Told> {
    let mut leaders = place.client.election(ELECTION).observe();
    loop {
        leaders.next().await?.into_iter().for_each(|leader| place.saw(leader.value));
    }
}

async fn lease(mut place: Place) -> Result<(), Told> {
    let leases = place.client.keyspace("default").leases_for(KEY);
    let lease = leases.grant(TTL).await?;
    loop {
        let round = tokio::select! {
            () = lease.lost() => return Err("the lease is lost".into()),
            round = place.next_round() => round?,
        };
        if leases.status(lease.id(), atoll_client::Include::No).await.is_ok() {
            place.saw(round);
        }
    }
}

async fn worker(place: Place) -> Result<(), Told> {
    let stream = place.client.stream(STREAM);
    let mut worker = stream.consumer(place.name.clone()).ttl(TTL).start().await?;
    while let Some(delivery) = worker.next().await {
        let delivery = delivery?;
        place.saw(&delivery.message().body);
        delivery.ack().await?;
    }
    Ok(())
}

async fn reader(place: Place) -> Result<(), Told> {
    let mut reader = place.client.stream(STREAM).read().follow().start();
    while let Some(message) = reader.next().await {
        place.saw(message?.body);
    }
    Ok(())
}

async fn subscription(place: Place) -> Result<(), Told> {
    let mut subscription = place.client.subscribe(SUBJECT).start().await?;
    loop {
        if let Received::Message(message) = subscription.next().await? {
            place.saw(message.payload);
        }
    }
}
