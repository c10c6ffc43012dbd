//! Drives a headless browser over its pipes and collects page text, requests and errors.
//!
//! The few commands needed are plain JSON, so no driver or protocol library is used.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use leaseward_test_support::left_out;
use leaseward_tests::Lab;
use serde_json::{Value, json};

/// Chromium's errors for a script whose page was replaced before it returned.
const NAVIGATION_ERRORS: [&str; 3] =
    ["Inspected target navigated", "Execution context was destroyed", "Cannot find default execution context"];

/// A headless browser, controlled over its pipes. It is killed when this value is dropped.
pub(crate) struct Browser {
    child: Child,
    to: ChildStdin,
    from: BufReader<ChildStdout>,
    session: Value,
    request_id: u64,
    /// The errors that pages reported.
    pub(crate) page_errors: Vec<String>,
    /// The URLs that pages requested.
    pub(crate) requests: Vec<String>,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Starts it, if there is one on this machine.
    pub(crate) fn start(url: &str) -> Option<Self> {
        let profile = tempfile::tempdir().expect("a directory");
        // It reads commands from descriptor 3, and writes responses to 4.
        let script = "exec chromium --headless --no-sandbox --disable-gpu --window-size=1280,720 --no-first-run --disable-dev-shm-usage \
                      --remote-debugging-pipe --user-data-dir=\"$1\" 3<&0 4>&1 0</dev/null 1>/dev/null";
        let found = Command::new("sh").args(["-c", "command -v chromium"]).output().expect("a shell");
        if !found.status.success() {
            left_out!("there is no chromium here to look at the console with");
            return None;
        }
        let mut child = Command::new("sh")
            .args(["-c", script, "sh"])
            .arg(profile.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("a shell");
        let to = child.stdin.take().expect("it is piped");
        let from = BufReader::new(child.stdout.take().expect("it is piped"));
        let (session, page_errors, requests) = (Value::Null, Vec::new(), Vec::new());
        let mut browser = Self { child, to, from, session, request_id: 0, page_errors, requests, _profile: profile };
        let target = browser.call("Target.createTarget", &json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        browser.session = browser.call("Target.attachToTarget", &attach)["sessionId"].clone();
        for domain in ["Runtime.enable", "Log.enable", "Page.enable", "Network.enable"] {
            browser.call(domain, &json!({}));
        }
        browser.call("Page.navigate", &json!({ "url": url }));
        Some(browser)
    }

    /// Sends a command to the browser, and records the page errors that arrive meanwhile.
    pub(crate) fn call(&mut self, method: &str, params: &Value) -> Value {
        self.try_call(method, params).unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    fn try_call(&mut self, method: &str, params: &Value) -> Result<Value, String> {
        self.request_id += 1;
        let mut request = json!({ "id": self.request_id, "method": method, "params": params });
        if !self.session.is_null() {
            request["sessionId"] = self.session.clone();
        }
        self.to.write_all(format!("{request}\0").as_bytes()).expect("the browser listens");
        loop {
            let mut message = Vec::new();
            self.from.read_until(0, &mut message).expect("the browser speaks");
            assert_eq!(message.pop(), Some(0), "the browser ended");
            let message: Value = serde_json::from_slice(&message).expect("it speaks JSON");
            match message["method"].as_str() {
                Some("Runtime.exceptionThrown") => self.page_errors.push(message["params"].to_string()),
                Some("Log.entryAdded") if message["params"]["entry"]["level"] == "error" => {
                    self.page_errors.push(message["params"]["entry"].to_string());
                }
                Some("Network.requestWillBeSent") => {
                    self.requests.extend(message["params"]["request"]["url"].as_str().map(ToOwned::to_owned));
                }
                _ => {}
            }
            if message["id"] == self.request_id {
                return message
                    .get("error")
                    .map_or_else(|| Ok(message["result"].clone()), |error| Err(error.to_string()));
            }
        }
    }

    pub(crate) fn evaluate(&mut self, script: &str) -> Value {
        self.try_evaluate(script).unwrap_or_else(|| panic!("the page was replaced during {script}"))
    }

    /// Returns `None` if a navigation interrupts the script, so that a wait can continue on the new page.
    fn try_evaluate(&mut self, script: &str) -> Option<Value> {
        let params = json!({ "expression": script, "returnByValue": true, "awaitPromise": true });
        let response = match self.try_call("Runtime.evaluate", &params) {
            Err(error) if NAVIGATION_ERRORS.iter().any(|text| error.contains(text)) => return None,
            response => response.expect("the browser runs the script"),
        };
        assert!(response["exceptionDetails"].is_null(), "{response}");
        Some(response["result"]["value"].clone())
    }

    /// Reloads the page and waits for the new one, so that the old one cannot satisfy a later wait.
    pub(crate) async fn reload(&mut self, lab: &Lab) {
        self.evaluate("window.isOld = true");
        // The promise never resolves: the navigation interrupts it.
        let script = "window.isOld ? (window.pending = new Promise(() => location.reload())) \
                      : document.readyState === 'complete'";
        self.until_true(lab, script).await;
    }

    /// Opens another page of the console, as a link does.
    pub(crate) fn open(&mut self, hash: &str) {
        let hash = json!(hash);
        let script = format!("new Promise((done) => {{ onhashchange = () => done(); location.hash = {hash}; }})");
        self.evaluate(&format!("location.hash === {hash} || {script}"));
    }

    pub(crate) fn text(&mut self) -> String {
        let script = "document.body?.innerText ?? ''";
        let text = self.try_evaluate(script).unwrap_or_else(|| self.evaluate(script));
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the page has all of this, and returns its text.
    pub(crate) async fn until(&mut self, lab: &Lab, expected: &[&str]) -> String {
        let browser = std::sync::Mutex::new(self);
        let poll = async |_: &Lab| {
            let text = browser.lock().expect("no thread panics").text();
            expected.iter().all(|word| text.contains(word)).then_some(text)
        };
        let result = tokio::time::timeout(leaseward_tests::WAIT_MAX / 2, lab.until_some("the page", poll)).await;
        result.unwrap_or_else(|_| {
            panic!("never {expected:?} in:\n{}", browser.into_inner().expect("no thread panics").text())
        })
    }

    /// Waits until an expression of the page is true.
    pub(crate) async fn until_true(&mut self, lab: &Lab, expression: &str) {
        let browser = std::sync::Mutex::new(self);
        let poll =
            async |_: &Lab| (browser.lock().expect("no thread panics").try_evaluate(expression)? == true).then_some(());
        let result = tokio::time::timeout(leaseward_tests::WAIT_MAX / 2, lab.until_some(expression, poll)).await;
        assert!(result.is_ok(), "never {expression} in:\n{}", browser.into_inner().expect("no poll panicked").text());
    }

    /// Types where the cursor is.
    pub(crate) fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", &json!({ "text": text }));
    }

    /// Presses a key.
    pub(crate) fn key(&mut self, key: &str) {
        let mut event = json!({ "type": "keyDown", "key": key });
        if key.chars().count() == 1 {
            event["text"] = json!(key);
        }
        self.call("Input.dispatchKeyEvent", &event);
        self.call("Input.dispatchKeyEvent", &json!({ "type": "keyUp", "key": key }));
    }

    /// Sets the viewport's size.
    pub(crate) fn resize(&mut self, width: u32, height: u32) {
        let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", &size);
    }

    /// Waits until the page reloads no data for longer than it takes to be drawn again.
    pub(crate) async fn until_idle(&mut self, lab: &Lab) {
        let browser = std::sync::Mutex::new(self);
        let poll = async |_: &Lab| {
            let mut browser = browser.lock().expect("the lock is not poisoned");
            let before = browser.requests.len();
            browser.evaluate("new Promise((done) => setTimeout(done, 1500))");
            browser.requests[before..].iter().all(|url| url.ends_with("/v1/whoami")).then_some(())
        };
        lab.until_some("a page that sends no request", poll).await;
    }

    /// Clicks the element with this `data-key`, once it is enabled and nothing covers it.
    pub(crate) async fn click(&mut self, lab: &Lab, key: &str) {
        let script = format!(
            "(() => {{
                const target = document.querySelector('[data-key=\"{key}\"]:not(:disabled)');
                if (!target) return false;
                target.scrollIntoView({{ block: 'center' }});
                const {{ x, y, width, height }} = target.getBoundingClientRect();
                if (!target.contains(document.elementFromPoint(x + width / 2, y + height / 2))) return false;
                target.focus();
                target.click();
                return true;
            }})()"
        );
        self.until_true(lab, &script).await;
    }

    /// Fails if a page reported an error that contains none of `expected`.
    pub(crate) fn assert_no_errors(&mut self, expected: &[&str]) {
        self.page_errors.retain(|page_error| !expected.iter().any(|pattern| page_error.contains(pattern)));
        assert_eq!(self.page_errors, Vec::<String>::new());
    }

    /// Checks that the page fits a phone and a laptop, and saves screenshots of it in both colour schemes.
    pub(crate) fn screenshots(&mut self, name: &str) {
        for (variant, width, scheme) in [("phone", 390, "light"), ("dark", 1280, "dark"), ("light", 1280, "light")] {
            self.resize(width, 720);
            let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
            self.call("Emulation.setEmulatedMedia", &media);
            self.screenshot(&format!("{name}-{variant}"));
            assert_eq!(self.evaluate("document.documentElement.scrollWidth <= innerWidth"), true, "{name}: {variant}");
        }
    }

    /// Saves a screenshot in the directory that `LEASEWARD_SCREENSHOTS` names.
    pub(crate) fn screenshot(&mut self, name: &str) {
        if let Some(dir) = std::env::var_os("LEASEWARD_SCREENSHOTS") {
            let shot = self.call("Page.captureScreenshot", &json!({ "captureBeyondViewport": true }));
            let bytes = BASE64_STANDARD.decode(shot["data"].as_str().expect("a picture")).expect("it is base64");
            fs::write(Path::new(&dir).join(format!("{name}.png")), bytes).expect("written");
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
