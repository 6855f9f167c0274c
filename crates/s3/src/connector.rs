//! The HTTP clients for the store and for the services that issue keys.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::header::{HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::{ClientConfigKey, ClientOptions, PutMode};

/// The largest request that has a read timeout. That timeout includes the time to send the request.
const SMALL_REQUEST_BYTES_MAX: usize = 256 << 10;
/// Tries after which a server that has never answered is given up: its address is probably wrong.
const FIRST_CONTACT_TRIES: u32 = 10;

tokio::task_local! {
    /// The condition for the completion of an upload in parts, which the library has no option for.
    pub(super) static COMPLETION_MODE: PutMode;
}

#[derive(Debug)]
pub(super) struct Connector {
    /// How long a response may stall, unless `AWS_READ_TIMEOUT` is set.
    pub(super) read_timeout: Duration,
}

#[derive(Debug)]
struct Service {
    with_read_timeout: HttpClient,
    for_uploads: HttpClient,
    has_answered: AtomicBool,
    /// Failures before the first answer.
    failures: AtomicU32,
}

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let timed = match options.get_config_value(&ClientConfigKey::ReadTimeout) {
            Some(_) => options.clone(),
            None => options.clone().with_read_timeout(self.read_timeout),
        };
        Ok(HttpClient::new(Service {
            with_read_timeout: client(&timed)?,
            for_uploads: client(options)?,
            has_answered: AtomicBool::new(false),
            failures: AtomicU32::new(0),
        }))
    }
}

/// A client for `http://` also works on a host without root certificates.
fn client(options: &ClientOptions) -> object_store::Result<HttpClient> {
    let connect = |options: &ClientOptions| ReqwestConnector::default().connect(options);
    let is_plain = options.get_config_value(&ClientConfigKey::AllowHttp).as_deref() == Some("true");
    match connect(options) {
        Err(_) if is_plain => connect(&options.clone().with_no_system_certificates(true)),
        result => result,
    }
}

impl HttpService for Service {
    fn call<'s: 'f, 'f>(
        &'s self,
        mut request: HttpRequest,
    ) -> BoxFuture<'f, Result<HttpResponse, HttpError>> {
        // The same task may also renew its key, with a request to another service.
        if request.uri().query().is_some_and(|it| it.starts_with("uploadId=")) {
            request.headers_mut().extend(COMPLETION_MODE.try_with(condition).unwrap_or_default());
        }
        // A POST completes an upload in parts, which may take minutes.
        let is_upload =
            request.method() == "POST" || request.body().content_length() > SMALL_REQUEST_BYTES_MAX;
        let client = if is_upload { &self.for_uploads } else { &self.with_read_timeout };
        Box::pin(async move {
            let response = client.execute(request).await.map_err(|error| self.failed(error))?;
            self.has_answered.store(true, Relaxed);
            Ok(response)
        })
    }
}

fn condition(mode: &PutMode) -> Option<(HeaderName, HeaderValue)> {
    match mode {
        PutMode::Overwrite => None,
        PutMode::Create => Some((IF_NONE_MATCH, HeaderValue::from_static("*"))),
        PutMode::Update(known) => Some((IF_MATCH, known.e_tag.as_ref()?.parse().ok()?)),
    }
}

impl Service {
    /// Counts a failure. The library does not retry after an error of an unknown kind.
    fn failed(&self, error: HttpError) -> HttpError {
        let is_last = !self.has_answered.load(Relaxed)
            && self.failures.fetch_add(1, Relaxed) % FIRST_CONTACT_TRIES == FIRST_CONTACT_TRIES - 1;
        if is_last { HttpError::new(HttpErrorKind::Unknown, error) } else { error }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::TcpListener;
    use std::thread::JoinHandle;

    use object_store::aws::{AmazonS3, AmazonS3Builder};
    use object_store::{BackoffConfig, ObjectStoreExt as _, RetryConfig};

    use super::*;
    use crate::retries;

    #[derive(Clone, Copy)]
    enum Step {
        Status(u16),
        Close,
        Stall,
    }

    /// A store on loopback that treats each request by the next step, and has short backoffs.
    fn store(steps: Vec<Step>, read_timeout: Duration) -> (AmazonS3, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (init_backoff, max_backoff) = (Duration::from_millis(1), Duration::from_millis(2));
        let backoff = BackoffConfig { init_backoff, max_backoff, base: 2.0 };
        crate::install_provider();
        let builder = AmazonS3Builder::new()
            .with_endpoint(format!("http://{}", listener.local_addr().unwrap()))
            .with_allow_http(true)
            .with_bucket_name("lake")
            .with_access_key_id("test")
            .with_secret_access_key("test")
            .with_config(crate::Setting::Client(ClientConfigKey::Timeout), "5m")
            .with_retry(RetryConfig { backoff, ..retries() })
            .with_http_connector(Connector { read_timeout });
        let server = std::thread::spawn(move || {
            let mut stalled = Vec::new();
            for step in steps {
                let (mut socket, _) = listener.accept().unwrap();
                BufReader::new(&socket).lines().map_while(Result::ok).find(String::is_empty);
                match step {
                    Step::Status(status) => {
                        let end = "content-length: 0\r\nconnection: close\r\n\r\n";
                        write!(socket, "HTTP/1.1 {status} -\r\n{end}").unwrap();
                    }
                    Step::Close => {}
                    Step::Stall => stalled.push(socket),
                }
            }
        });
        (builder.build().unwrap(), server)
    }

    /// The error of a request that is repeated for all steps.
    async fn last_error(steps: Vec<Step>, read_timeout: Duration) -> object_store::Error {
        let (store, server) = store(steps, read_timeout);
        let error = store.head(&"key".into()).await.unwrap_err();
        if matches!(error, object_store::Error::NotFound { .. }) {
            server.join().unwrap();
        }
        error
    }

    #[tokio::test]
    async fn a_store_that_has_answered_is_retried_by_time() {
        let steps = [&[Step::Status(503); 20][..], &[Step::Close; 20], &[Step::Status(404)]];
        let error = last_error(steps.concat(), Duration::from_secs(60)).await;
        assert!(matches!(error, object_store::Error::NotFound { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_request_without_an_answer_is_repeated() {
        let error = last_error(vec![Step::Stall, Step::Status(404)], Duration::from_secs(3)).await;
        assert!(matches!(error, object_store::Error::NotFound { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_store_that_never_answered_is_given_up_early() {
        let steps = vec![Step::Close; FIRST_CONTACT_TRIES as usize];
        let error = last_error(steps, Duration::from_secs(60)).await.to_string();
        assert!(error.contains("after 9 retries"), "{error}");
    }
}
