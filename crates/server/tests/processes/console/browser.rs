//! Headless Chromium, driven through `chromedriver` by the WebDriver protocol.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::etcd::program;
use crate::harness::{ProcessGroup, eventually, http_json};

pub(super) const TAB: &str = "\u{e004}";
pub(super) const ENTER: &str = "\u{e007}";
pub(super) const ESCAPE: &str = "\u{e00c}";

const TIMEOUT: Duration = Duration::from_secs(60);
const FLAGS: &[&str] = &[
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-dev-shm-usage",
    // The browser can reach only the servers of the test.
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

pub(super) struct Browser {
    address: String,
    session: String,
    _driver: ProcessGroup,
    _folder: TempDir,
}

impl Browser {
    /// `None` if `chromedriver` is not installed.
    pub(super) async fn start() -> Option<Self> {
        let mut command = Command::new(program("chromedriver", "CHROMEDRIVER_BIN")?);
        let folder = tempfile::tempdir().expect("a temporary folder");
        let log = folder.path().join("driver.log");
        command.arg("--port=0").env("TMPDIR", folder.path()).env("HOME", folder.path());
        let mut start =
            || ProcessGroup::start(command.stdout(File::create(&log).expect("a log file")));
        let mut driver = start();
        let address = eventually("chromedriver listens", TIMEOUT, async || {
            let log = std::fs::read_to_string(&log).expect("the log file");
            // It takes a free port of IPv6, and exits if that port of IPv4 is in use.
            if log.contains("port not available") {
                driver = start();
            }
            let rest = log.split_once("successfully on port ").map_or("", |(_, rest)| rest);
            rest.split_once('.').map(|(port, _)| format!("127.0.0.1:{port}")).ok_or(log.clone())
        })
        .await;
        let mut args = FLAGS.to_vec();
        if rustix::process::geteuid().is_root() {
            args.push("--no-sandbox");
        }
        let wanted = json!({ "goog:chromeOptions": { "args": args }, "acceptInsecureCerts": true });
        let body = json!({ "capabilities": { "alwaysMatch": wanted } });
        let (status, body) = http_json(&address, "POST /session", "", &body).expect("a response");
        assert_eq!(status, 200, "{body}");
        let session = body["value"]["sessionId"].as_str().expect("a session").to_owned();
        Some(Self { address, session, _driver: driver, _folder: folder })
    }

    pub(super) fn open(&self, url: &str) {
        self.post("url", json!({ "url": url }));
    }

    /// Runs the body of a function in the page and awaits its result.
    pub(super) fn script(&self, script: &str) -> Value {
        self.post("execute/sync", json!({ "script": script, "args": [] }))
    }

    /// Waits until the element is visible and contains `wanted`; returns all its text.
    pub(super) async fn shows(&self, selector: &str, wanted: &str) -> String {
        let script = "const found = document.querySelector(arguments[0]);
            const text = found?.matches('input, textarea') ? found.value : found?.innerText;
            return [found?.checkVisibility() ? text : null, document.body?.innerText];";
        eventually(&format!("{selector} shows {wanted:?}"), TIMEOUT, async || {
            // Fails while the page reloads.
            let texts =
                self.try_post("execute/sync", json!({ "script": script, "args": [selector] }))?;
            let text = texts[0].as_str().filter(|text| text.contains(wanted));
            text.map(str::to_owned).ok_or_else(|| texts.to_string())
        })
        .await
    }

    pub(super) fn press(&self, keys: &str) {
        let stroke = |key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        let actions: Vec<_> = keys.chars().flat_map(stroke).collect();
        self.post(
            "actions",
            json!({ "actions": [{ "type": "key", "id": "k", "actions": actions }] }),
        );
    }

    /// Presses Tab until the element has the focus, then the keys. The tests use no mouse.
    pub(super) async fn press_on(&self, selector: &str, keys: &str) {
        self.shows(selector, "").await;
        for _ in 0..60 {
            if self.has_focus(selector) {
                return self.press(keys);
            }
            self.press(TAB);
        }
        panic!("the keyboard does not reach {selector}");
    }

    pub(super) fn has_focus(&self, selector: &str) -> bool {
        self.script(&format!("return document.activeElement.matches({selector:?})")) == true
    }

    /// Checks names, contrast and width on a phone in dark mode and on a desktop in light mode.
    /// Saves screenshots to the folder that `ATOLL_SCREENSHOTS` names.
    pub(super) fn audit(&self, name: &str) {
        let devtools =
            |cmd, params| self.post("goog/cdp/execute", json!({ "cmd": cmd, "params": params }));
        for (width, scheme) in [(360, "dark"), (1100, "light")] {
            let size =
                json!({ "width": width, "height": 640, "deviceScaleFactor": 1, "mobile": false });
            devtools("Emulation.setDeviceMetricsOverride", size);
            let media =
                json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
            devtools("Emulation.setEmulatedMedia", media);
            if let Some(folder) = std::env::var_os("ATOLL_SCREENSHOTS") {
                let shot = devtools("Page.captureScreenshot", json!({}));
                let decode =
                    format!("return [...atob({})].map((c) => c.charCodeAt())", shot["data"]);
                let png: Vec<u8> = serde_json::from_value(self.script(&decode)).expect("bytes");
                let path = Path::new(&folder).join(format!("{name}-{scheme}.png"));
                std::fs::write(path, png).expect("the folder is writable");
            }
            assert_eq!(self.script(include_str!("audit.js")), json!([]), "{name}, {scheme}");
        }
        let log = self.post("se/log", json!({ "type": "browser" }));
        for entry in log.as_array().expect("a list") {
            assert!(entry["level"] != "SEVERE" || entry["source"] == "network", "{entry}");
        }
    }

    fn post(&self, path: &str, body: Value) -> Value {
        self.try_post(path, body).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    fn try_post(&self, path: &str, body: Value) -> Result<Value, String> {
        let request = format!("POST /session/{}/{path}", self.session);
        match http_json(&self.address, &request, "", &body).expect("a response") {
            (200, mut body) => Ok(body["value"].take()),
            (_, body) => Err(body["value"]["message"].to_string()),
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let request = format!("DELETE /session/{}", self.session);
        let _ = http_json(&self.address, &request, "", &Value::Null);
    }
}
