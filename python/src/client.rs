//! The connection, keyspace administration, subjects and snapshots.

use std::path::PathBuf;
use std::time::UNIX_EPOCH;

use atoll_client::{
    Bytes, Code, Copies, Failure, KeyRange, KeyspaceSpec, MapReduceId, Options, Protocol, Revision,
    Secret, ShardId, SnapshotPart, Tls,
};
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::{Data, Range, Seconds, choose, exception, set};
use crate::cursor::{Cursor, Source, subject_message};
use crate::keyspace::{Cache, Keyspace, Scan, ScanOptions};
use crate::mapreduce::{Job, JobSpec};
use crate::process::Owned;
use crate::transaction::Attempts;

/// Keyspace, shard, start, end and revision.
type Part<B> = (String, u64, B, Option<B>, u64);

#[pyclass(frozen)]
pub(crate) struct Client(Owned<atoll_client::Client>);

#[pyclass(frozen)]
pub(crate) struct Snapshot(Owned<atoll_client::Snapshot>);

#[pyfunction]
pub(crate) fn read_password(path: PathBuf) -> PyResult<String> {
    Ok(atoll_text::read_first_line(&path, atoll_client::password::BYTES_MAX)?)
}

#[pyfunction]
pub(crate) fn connect(
    py: Python<'_>,
    endpoints: Vec<String>,
    timeout: Seconds,
    tls_dir: Option<PathBuf>,
    login: Option<(String, String)>,
    region: Option<String>,
) -> PyResult<Call> {
    let options = Options { timeout: timeout.0, ..Options::default() };
    let process = Owned::start(py)?;
    let owner = process.with(());
    process.call(|()| async move {
        let tls = tls_dir.map(|folder| Tls::load(&folder)).transpose();
        let tls = tls.map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))?;
        let builder =
            atoll_client::Client::builder().addresses(endpoints).options(options).tls(tls);
        let builder = builder.region(region.as_deref().map(str::parse).transpose()?);
        let builder = set(builder, login, |it, (user, word)| it.login(user, Secret::new(word)));
        Ok(Client(owner.with(builder.connect().await?)))
    })
}

#[pymethods]
impl Client {
    fn close(&self, has_crashed: bool) -> PyResult<Call> {
        self.0.call(|client| async move {
            match has_crashed {
                true => client.close_after_crash().await,
                false => client.close().await,
            }
            Ok(())
        })
    }

    fn keyspace(&self, name: &str, copies: Option<&str>) -> PyResult<Keyspace> {
        let choices = [
            ("auto", Some(Copies::Auto)),
            ("one", Some(Copies::One)),
            ("quorum", Some(Copies::Quorum)),
            ("all", Some(Copies::All)),
            ("local", None),
        ];
        let copies = copies.map(|copies| choose("copies", copies, &choices)).transpose()?;
        let keyspace = self.0.get()?.keyspace(name);
        Ok(Keyspace(self.0.with(set(keyspace, copies, |it, copies| match copies {
            Some(copies) => it.copies(copies),
            None => it.local_copies(),
        }))))
    }

    fn create_keyspace(
        &self,
        name: &str,
        protocol: &str,
        copies: (Option<u32>, Option<u32>),
        shards: Option<u32>,
        split: Vec<Data>,
        models: (Option<String>, Option<String>),
    ) -> PyResult<Call> {
        let (replicas, min_in_sync) = copies;
        let (regions_of, settings_of) = models;
        let choices: Vec<_> = Protocol::ALL.iter().map(|it| (it.name(), *it)).collect();
        let protocol = choose("protocol", protocol, &choices)?;
        let split_keys = split.into_iter().map(Bytes::from).collect();
        let spec =
            KeyspaceSpec { protocol, replicas, shards, split_keys, ..KeyspaceSpec::new(name) };
        self.0.call(|client| async move {
            if let Some(replaced) = settings_of {
                return client.create_replacement(&spec, &replaced).await.map(drop);
            }
            let (mut spec, mut policy) = (spec, atoll_client::RegionPolicy::default());
            if let Some(name) = regions_of {
                policy = client.keyspace_placement(&name).await?.policy;
                // Its regions may have no nodes for three replicas.
                let replicas = client.describe_keyspace(&name).await?.keyspace.replicas;
                let is_small = replicas < 3 && !policy.is_empty() && !policy.survives_region;
                spec.replicas = spec.replicas.or(is_small.then_some(1));
            }
            client.create_keyspace_in(&spec, min_in_sync, &policy).await.map(drop)
        })
    }

    fn drop_keyspace(&self, name: String) -> PyResult<Call> {
        self.0.call(|client| async move { client.drop_keyspace(&name).await })
    }

    fn rename_keyspace(&self, old: String, new: String, replace: bool) -> PyResult<Call> {
        self.0.call(|client| async move {
            match replace {
                true => client.replace_keyspace(&old, &new).await,
                false => client.rename_keyspace(&old, &new).await,
            }
        })
    }

    fn keyspaces(&self) -> PyResult<Call> {
        self.0.call(|client| async move {
            let usable = client.usable_keyspaces().await?;
            Ok(usable.into_iter().map(|it| it.keyspace.name).collect::<Vec<_>>())
        })
    }

    fn transaction(&self) -> PyResult<Attempts> {
        Attempts::new(&self.0)
    }

    fn snapshot(&self, keyspaces: Vec<String>, as_of: Option<Seconds>) -> PyResult<Call> {
        let owner = self.0.with(());
        self.0.call(|it| async move {
            Ok(Snapshot(owner.with(match as_of {
                Some(Seconds(time)) => it.snapshot_as_of(keyspaces, UNIX_EPOCH + time).await?,
                None => it.snapshot(keyspaces).await?,
            })))
        })
    }

    fn resume_snapshot(&self, parts: Vec<Part<Data>>) -> PyResult<Call> {
        let part = |(keyspace, shard, start, end, revision): Part<Data>| SnapshotPart {
            keyspace,
            shard: ShardId(shard),
            range: KeyRange { start: start.0, end: end.map(Bytes::from) },
            revision: Revision(revision),
        };
        let (parts, owner) = (parts.into_iter().map(part).collect(), self.0.with(()));
        self.0.call(|it| async move { Ok(Snapshot(owner.with(it.resume_snapshot(parts).await?))) })
    }

    fn cache(
        &self,
        keyspace: &str,
        prefix: Data,
        max_age: Seconds,
        bytes: usize,
    ) -> PyResult<Call> {
        let (keyspace, owner) = (keyspace.to_owned(), self.0.with(()));
        self.0.call(|client| async move {
            let cache = client.cached(&keyspace).prefix(prefix).max_age(max_age.0).memory(bytes);
            Ok(Cache(owner.with(cache.start().await?)))
        })
    }

    fn publish(
        &self,
        subject: String,
        body: Data,
        headers: Vec<(String, String)>,
        reply: Option<String>,
    ) -> PyResult<Call> {
        self.0.call(|client| async move {
            let publish = set(client.publish(subject, body), reply, |it, reply| it.reply(reply));
            headers.into_iter().fold(publish, |it, (name, value)| it.header(name, value)).await
        })
    }

    fn request(
        &self,
        subject: String,
        body: Data,
        headers: Vec<(String, String)>,
        timeout: Option<Seconds>,
    ) -> PyResult<Call> {
        self.0.call(|client| async move {
            let request =
                set(client.request(subject, body), timeout, |it, time| it.timeout(time.0));
            let request =
                headers.into_iter().fold(request, |it, (name, text)| it.header(name, text));
            request.await.map(subject_message)
        })
    }

    fn subscribe(&self, pattern: String, queue: Option<String>) -> PyResult<Call> {
        let owner = self.0.with(());
        self.0.call(|client| async move {
            let subscription = set(client.subscribe(pattern), queue, |it, queue| it.queue(queue));
            Ok(Cursor::new(&owner, Source::Subscription(subscription.start().await?)))
        })
    }

    fn flush(&self) -> PyResult<Call> {
        self.0.call(|client| async move { client.flush().await })
    }

    fn submit_job(&self, spec: JobSpec) -> PyResult<Call> {
        let (job, owner) = (spec.into_job()?, self.0.with(()));
        self.0.call(|client| async move { Ok(Job::new(&owner, client.jobs().run(job).await?)) })
    }

    fn job(&self, id: u64) -> PyResult<Job> {
        Ok(Job::new(&self.0, self.0.get()?.jobs().get(MapReduceId(id))))
    }
}

#[pymethods]
impl Snapshot {
    fn parts(&self) -> PyResult<Vec<Part<Bytes>>> {
        let part = |it: &SnapshotPart| {
            let KeyRange { start, end } = it.range.clone();
            (it.keyspace.clone(), it.shard.0, start, end, it.revision.0)
        };
        Ok(self.0.get()?.parts().map(part).collect())
    }

    fn get(&self, keyspace: String, key: Data) -> PyResult<Call> {
        self.0.call(|snapshot| async move {
            Ok(snapshot.keyspace(&keyspace)?.get(key).await?.map(|kv| kv.value))
        })
    }

    fn scan(
        &self,
        py: Python<'_>,
        keyspace: &str,
        range: Range<'_>,
        options: ScanOptions,
    ) -> PyResult<Scan> {
        let keyspace = self.0.get()?.keyspace(keyspace).map_err(|it| exception(py, it))?;
        let keys = range.keys()?;
        Ok(Scan::new(&self.0, options, move || keyspace.scan(keys.clone())))
    }
}
