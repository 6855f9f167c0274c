//! S3 and compatible stores (`docs/s3.md`), as an [`ObjectStore`]. Endpoint, region and credentials
//! come from the `AWS_*` variables of this process.

mod connector;
mod reader;
mod requests;
mod upload;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use atoll_base::checksum::crc32c;
use atoll_base::secret;
use atoll_fs::objects::{Object, ObjectStore, SCHEME, SeekRead, Upload};
use futures_util::StreamExt as _;
use http::Uri;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::path::Path;
use object_store::{
    ClientConfigKey, Error, ObjectMeta, ObjectStore as _, ObjectStoreExt as _, PutMode,
    RetryConfig, UpdateVersion,
};

use self::connector::Connector;
use self::reader::ObjectReader;
use self::requests::Requests;
use self::upload::PartUpload;

/// How long a failing request is repeated.
const RETRY_TIME: Duration = Duration::from_secs(60);
/// How long a response may stall. It leaves room for retries within [`RETRY_TIME`].
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Objects that a listing passes to its caller at a time.
const LIST_BATCH: usize = 1000;

/// The buckets that this process can reach. Connects on first use.
#[must_use]
pub fn store() -> Arc<dyn ObjectStore> {
    Arc::new(S3::default())
}

#[derive(Default)]
struct S3 {
    buckets: Mutex<BTreeMap<String, Arc<Bucket>>>,
}

struct Bucket {
    name: String,
    store: AmazonS3,
    requests: Requests,
}

impl fmt::Debug for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("S3")
    }
}

impl S3 {
    fn locate(&self, url: &str) -> io::Result<(Arc<Bucket>, Path)> {
        let (name, key) = parse(url)?;
        let mut buckets = self.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        if !buckets.contains_key(name) {
            buckets.insert(name.to_owned(), Arc::new(Bucket::new(name)?));
        }
        Ok((buckets[name].clone(), key))
    }
}

/// The bucket and the key of a URL.
fn parse(url: &str) -> io::Result<(&str, Path)> {
    let invalid = |text: &str| io::Error::new(io::ErrorKind::InvalidInput, text.to_owned());
    let rest = url.strip_prefix(SCHEME).unwrap_or_default();
    let (name, key) = rest.split_once('/').unwrap_or((rest, ""));
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !name.chars().all(is_allowed) {
        return Err(invalid("expected s3://BUCKET/KEY, with A-Z a-z 0-9 . _ - in the bucket"));
    }
    let key = Path::parse(key).ok().filter(|_| !key.starts_with('/'));
    let key = key.ok_or_else(|| invalid("a key can't have //, ./, ../ or control characters"))?;
    Ok((name, key))
}

fn endpoint(builder: &AmazonS3Builder) -> Option<String> {
    [Setting::S3Endpoint, Setting::Endpoint].iter().find_map(|it| builder.get_config_value(it))
}

/// Refuses the values with which the library would panic, or ignore the name of the bucket.
fn check_settings(builder: &AmazonS3Builder) -> Result<(), String> {
    let is_printable = |text: &str| text.bytes().all(|byte| byte.is_ascii_graphic());
    let is_name =
        |text: &str| text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
    let value = |setting| builder.get_config_value(&setting).unwrap_or_default();
    for setting in [Setting::AccessKeyId, Setting::Token] {
        if !is_printable(&value(setting)) {
            let name = setting.as_ref().to_ascii_uppercase();
            return Err(format!("{name} has a space, a line break or a character outside ASCII"));
        }
    }
    if !is_name(&value(Setting::Region)) {
        return Err(format!(
            "the region {:?} is not a name like eu-west-1",
            value(Setting::Region)
        ));
    }
    let Some(endpoint) = endpoint(builder) else { return Ok(()) };
    secret::check(&endpoint).map_err(|it| format!("the endpoint is refused: {}", it.message))?;
    let is_url = endpoint.parse::<Uri>().is_ok() && reqwest::Url::parse(&endpoint).is_ok();
    if !is_url || !["http://", "https://"].iter().any(|it| endpoint.starts_with(it)) {
        return Err(format!("the endpoint {endpoint:?} is not a URL like https://HOST:PORT"));
    }
    match &*value(Setting::VirtualHostedStyleRequest) {
        "" | "false" => Ok(()),
        _ => Err("AWS_VIRTUAL_HOSTED_STYLE_REQUEST can't be used with an endpoint".to_owned()),
    }
}

/// Refuses settings with which the library would ask EC2's metadata service for a key, if
/// `AWS_EC2_METADATA_DISABLED` forbids that. The library ignores the variable.
fn check_key_source(builder: &AmazonS3Builder, metadata_disabled: &str) -> Result<(), String> {
    let is_true = |text: &str| {
        ["true", "1", "on", "yes", "y"].iter().any(|it| it.eq_ignore_ascii_case(text.trim()))
    };
    let sources: [&[Setting]; 5] = [
        &[Setting::AccessKeyId],
        &[Setting::SecretAccessKey],
        &[Setting::WebIdentityTokenFile, Setting::RoleArn],
        &[Setting::ContainerCredentialsRelativeUri],
        &[Setting::ContainerCredentialsFullUri, Setting::ContainerAuthorizationTokenFile],
    ];
    let is_set = |setting| builder.get_config_value(setting).is_some();
    let has_source = sources.iter().any(|settings| settings.iter().all(is_set));
    let is_unsigned =
        builder.get_config_value(&Setting::SkipSignature).is_some_and(|it| is_true(&it));
    if has_source || is_unsigned || !is_true(metadata_disabled) {
        return Ok(());
    }
    Err("there is no key, and AWS_EC2_METADATA_DISABLED forbids asking the host for one: set \
         AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_SKIP_SIGNATURE=true for a public \
         bucket"
        .to_owned())
}

/// The HTTP client takes the process's provider. One that is installed already stays.
fn install_provider() {
    #[allow(deprecated, reason = "the other provider needs a large C library")]
    let _ = rustls::crypto::ring::default_provider().install_default();
}

/// Only the time limits retries. The library's default of ten is used up within seconds.
fn retries() -> RetryConfig {
    RetryConfig { retry_timeout: RETRY_TIME, max_retries: 1000, ..RetryConfig::default() }
}

impl Bucket {
    fn new(name: &str) -> io::Result<Self> {
        install_provider();
        let mut builder = AmazonS3Builder::from_env()
            .with_bucket_name(name)
            .with_retry(retries())
            .with_http_connector(Connector { read_timeout: READ_TIMEOUT });
        let invalid = |why| io::Error::new(io::ErrorKind::InvalidInput, why);
        check_settings(&builder).map_err(invalid)?;
        let disabled = std::env::var("AWS_EC2_METADATA_DISABLED").unwrap_or_default();
        check_key_source(&builder, &disabled).map_err(invalid)?;
        if endpoint(&builder).is_some_and(|it| it.starts_with("http://")) {
            builder = builder.with_allow_http(true);
        }
        if std::env::var_os("AWS_TIMEOUT").is_none() {
            // It covers the transfer of a whole part, also over a slow link.
            builder = builder.with_config(Setting::Client(ClientConfigKey::Timeout), "5m");
        }
        if std::env::var_os("AWS_CONNECT_TIMEOUT").is_none() {
            // It includes the lookup, which takes five seconds if the first name server is down.
            builder = builder.with_config(Setting::Client(ClientConfigKey::ConnectTimeout), "10s");
        }
        let store = builder.build().map_err(explained)?;
        Ok(Self { name: name.to_owned(), store, requests: Requests::start()? })
    }

    /// Runs one request and waits for it.
    fn call<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &self,
        request: impl FnOnce(AmazonS3) -> F,
    ) -> io::Result<T> {
        self.requests.spawn(request(self.store.clone())).wait()?.map_err(explained)
    }

    fn describe(&self, found: &ObjectMeta) -> Object {
        let url = format!("{SCHEME}{}/{}", self.name, found.location);
        let version = match &found.e_tag {
            Some(tag) => crc32c(tag.trim_matches('"').as_bytes()),
            None => found.last_modified.timestamp() as u32,
        };
        Object { url, len: found.size, version }
    }
}

impl ObjectStore for S3 {
    fn list(&self, folder: &str) -> Box<dyn Iterator<Item = io::Result<Object>>> {
        let (bucket, key) = match self.locate(folder) {
            Ok(found) => found,
            Err(error) => return Box::new(std::iter::once(Err(error))),
        };
        let mut rest = Some(bucket.store.list(Some(&key)).chunks(LIST_BATCH));
        let batches = std::iter::from_fn(move || {
            let (batch, stream) = match bucket.requests.spawn(rest.take()?.into_future()).wait() {
                Ok(next) => next,
                Err(error) => return Some(vec![Err(error)]),
            };
            rest = Some(stream);
            // Consoles mark a folder with an empty object of its name.
            let is_marker =
                |it: &Result<ObjectMeta, _>| it.as_ref().is_ok_and(|it| it.location == key);
            let objects = batch?.into_iter().filter(|it| !is_marker(it));
            Some(objects.map(|it| it.map(|it| bucket.describe(&it)).map_err(explained)).collect())
        });
        Box::new(batches.flatten())
    }

    fn find(&self, url: &str) -> io::Result<Option<Object>> {
        let (bucket, key) = self.locate(url)?;
        if url.ends_with('/') || key.as_ref().is_empty() {
            return Ok(None);
        }
        match bucket.call(|store| async move { store.head(&key).await }) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            found => Ok(Some(bucket.describe(&found?))),
        }
    }

    fn open(&self, object: &Object) -> io::Result<Box<dyn SeekRead>> {
        let (bucket, key) = self.locate(&object.url)?;
        Ok(Box::new(ObjectReader::new(bucket, key, object.clone())))
    }

    fn upload(&self, url: &str) -> io::Result<Box<dyn Upload>> {
        let (bucket, key) = self.locate(url)?;
        Ok(Box::new(PartUpload::new(bucket, key, PutMode::Overwrite)))
    }

    fn upload_unless_changed(&self, url: &str) -> io::Result<Box<dyn Upload>> {
        let (bucket, key) = self.locate(url)?;
        let asked = key.clone();
        let mode = match bucket.call(|store| async move { store.head(&asked).await }) {
            Ok(found) => PutMode::Update(UpdateVersion { e_tag: found.e_tag, version: None }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => PutMode::Create,
            Err(error) => return Err(error),
        };
        Ok(Box::new(PartUpload::new(bucket, key, mode)))
    }

    fn put_if_absent(&self, url: &str, content: &[u8]) -> io::Result<()> {
        let ((bucket, key), content) = (self.locate(url)?, content.to_vec().into());
        let mode = PutMode::Create.into();
        match bucket.call(|store| async move { store.put_opts(&key, content, mode).await }) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    fn delete(&self, url: &str) -> io::Result<()> {
        let (bucket, key) = self.locate(url)?;
        match bucket.call(|store| async move { store.delete(&key).await }) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

/// Reduces an error to its cause. The text of the library has the whole response.
fn explained(error: Error) -> io::Error {
    let text = error.to_string();
    let element = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split_once('<').map(|(content, _)| content)
    };
    let said = element("Code").map(|code| match element("Message") {
        Some(message) => format!("{code}: {message}"),
        None => code.to_owned(),
    });
    let is_denied = matches!(error, Error::PermissionDenied { .. } | Error::Unauthenticated { .. });
    if is_denied || text.contains("403 Forbidden") {
        let said = said.map(|it| format!(" ({it})")).unwrap_or_default();
        let text = format!(
            "access is denied{said}: check AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_REGION"
        );
        return io::Error::new(io::ErrorKind::PermissionDenied, text);
    }
    let kind = match error {
        Error::NotFound { .. } => io::ErrorKind::NotFound,
        Error::AlreadyExists { .. } | Error::Precondition { .. } => io::ErrorKind::AlreadyExists,
        _ => io::ErrorKind::Other,
    };
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |it| it.source());
    let cause = causes.last().map(ToString::to_string).filter(|cause| !text.contains(cause));
    let mut whole = said.unwrap_or_else(|| match cause {
        Some(cause) => format!("{text}: {cause}"),
        None => text.clone(),
    });
    if text.contains("/latest/api/token") {
        whole += "; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY unless this host has a role";
    }
    if whole.contains("No CA certificates") {
        whole += "; install the package ca-certificates, or set SSL_CERT_FILE";
    }
    io::Error::new(kind, whole)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_no_request_can_carry_are_refused() {
        let check =
            |setting, value| check_settings(&AmazonS3Builder::new().with_config(setting, value));
        assert_eq!(check(Setting::Endpoint, "http://127.0.0.1:1/"), Ok(()));
        for endpoint in ["127.0.0.1:1", "http://127.0.0.1:99999", "http://127.0.0.1:1 ", ""] {
            assert!(check(Setting::Endpoint, endpoint).is_err(), "{endpoint}");
        }
        assert!(check(Setting::Token, "token\n").unwrap_err().starts_with("AWS_SESSION_TOKEN"));
        assert!(check(Setting::Region, "eu west").is_err());
    }

    #[test]
    fn the_metadata_service_is_not_asked_if_it_is_disabled() {
        let check = |settings: &[Setting], disabled| {
            let set = |builder: AmazonS3Builder, it: &Setting| builder.with_config(*it, "true");
            check_key_source(&settings.iter().fold(AmazonS3Builder::new(), set), disabled)
        };
        for settings in [&[][..], &[Setting::RoleArn], &[Setting::ContainerCredentialsFullUri]] {
            assert!(check(settings, "True").unwrap_err().contains("AWS_ACCESS_KEY_ID"));
            assert_eq!((check(settings, "false"), check(settings, "")), (Ok(()), Ok(())));
        }
        for settings in [
            &[Setting::AccessKeyId, Setting::SecretAccessKey][..],
            &[Setting::WebIdentityTokenFile, Setting::RoleArn],
            &[Setting::ContainerCredentialsRelativeUri],
            &[Setting::SkipSignature],
        ] {
            assert_eq!(check(settings, "true"), Ok(()), "{settings:?}");
        }
    }

    #[test]
    fn urls_name_one_bucket_and_stay_inside_their_folder() {
        let parts = |url| parse(url).map(|(name, key)| (name, key.to_string())).ok();
        assert_eq!(parts("s3://logs/a b/ü%20#.gz"), Some(("logs", "a b/ü%20#.gz".to_owned())));
        assert_eq!(parts("s3://logs/day/"), Some(("logs", "day".to_owned())));
        assert_eq!(parts("s3://logs"), Some(("logs", String::new())));
        for url in ["s3://", "s3:///a", "s3://../a", "s3://a@b/c", "s3://a/b/../c", "s3://a//b"] {
            assert_eq!(parts(url), None, "{url}");
        }
    }
}
