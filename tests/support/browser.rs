//! Chromium without a screen, controlled by the Chrome DevTools Protocol over pipes
//! (`--remote-debugging-pipe`).

use crate::watchdog::Watchdog;
use serde_json::{Value, json};
use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};
use tempfile::TempDir;

/// A browser with one page open. Dropped, it is killed.
pub struct Browser {
    child: Child,
    _watchdog: Watchdog,
    requests: ChildStdin,
    messages: BufReader<ChildStdout>,
    last_id: u64,
    session: Option<String>,
    /// Whether a page was loaded since the last one was asked for.
    is_loaded: bool,
    /// Errors of the page: exceptions, dialogs, and entries of the browser's log, such as
    /// violations of the content security policy.
    pub errors: Vec<String>,
    _files: TempDir,
}

impl Browser {
    /// # Panics
    /// If chromium is not installed.
    #[must_use]
    pub fn start() -> Self {
        let files = tempfile::tempdir().unwrap();
        // Chromium reads requests from descriptor 3 and writes messages to descriptor 4.
        let script = "exec chromium --headless=new --no-sandbox --disable-gpu --no-first-run \
                      --disable-dev-shm-usage --no-proxy-server --remote-debugging-pipe \
                      --user-data-dir=\"$0\" about:blank 3<&0 4>&1 </dev/null >/dev/null";
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(files.path().join("profile"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        assert!(
            std::path::Path::new("/usr/bin/chromium").exists(),
            "chromium is missing: run scripts/install chromium"
        );
        let mut child = command.spawn().unwrap();
        let mut browser = Self {
            _watchdog: Watchdog::of_reads("chromium", &child),
            requests: child.stdin.take().unwrap(),
            messages: BufReader::new(child.stdout.take().unwrap()),
            child,
            last_id: 0,
            session: None,
            is_loaded: false,
            errors: Vec::new(),
            _files: files,
        };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attach = json!({"targetId": target["targetId"], "flatten": true});
        let attached = browser.call("Target.attachToTarget", attach);
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page.enable", "Runtime.enable", "Log.enable"] {
            browser.call(domain, json!({}));
        }
        browser
    }

    /// Sets the width of the screen, the colour scheme (`light` or `dark`) and whether scripts run.
    pub fn emulate(&mut self, width: u32, scheme: &str, scripts: bool) {
        let metrics =
            json!({"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", metrics);
        // A scroll bar would make the screenshot narrower than the screen.
        self.call("Emulation.setScrollbarsHidden", json!({"hidden": true}));
        let features = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        self.call("Emulation.setEmulatedMedia", json!({"features": features}));
        self.call("Emulation.setScriptExecutionDisabled", json!({"value": !scripts}));
    }

    /// Accepts certificates of a private CA.
    pub fn accept_any_certificate(&mut self) {
        self.call("Security.setIgnoreCertificateErrors", json!({"ignore": true}));
    }

    /// Opens a page and waits until it is loaded.
    pub fn open(&mut self, address: &str) {
        self.is_loaded = false;
        self.call("Page.navigate", json!({"url": address}));
        // This may come before the answer to the call.
        while !self.is_loaded {
            self.message();
        }
    }

    /// Clicks a link or a button, and waits until the next page is loaded.
    pub fn click(&mut self, selector: &str) {
        self.is_loaded = false;
        let click = format!("document.querySelector({}).click(); true", json!(selector));
        assert_eq!(self.evaluate(&click), true, "the page has no {selector}");
        while !self.is_loaded {
            self.message();
        }
    }

    /// The value of a JavaScript expression in the page.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let parameters = json!({"expression": expression, "returnByValue": true});
        self.call("Runtime.evaluate", parameters)["result"]["value"].clone()
    }

    /// A screenshot of the whole page, as a PNG in base64.
    pub fn screenshot(&mut self) -> String {
        let parameters = json!({"format": "png", "captureBeyondViewport": true});
        let screenshot = self.call("Page.captureScreenshot", parameters);
        screenshot["data"].as_str().unwrap().to_owned()
    }

    fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut call = json!({"id": self.last_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            call["sessionId"] = json!(session);
        }
        self.requests.write_all(format!("{call}\0").as_bytes()).unwrap();
        loop {
            let message = self.message();
            if message["id"] == self.last_id {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].clone();
            }
        }
    }

    fn message(&mut self) -> Value {
        let mut bytes = Vec::new();
        self.messages.read_until(0, &mut bytes).unwrap();
        assert_eq!(bytes.pop(), Some(0), "the browser has closed the pipe");
        let message: Value = serde_json::from_slice(&bytes).unwrap();
        let method = message["method"].as_str().unwrap_or_default();
        self.is_loaded |= method == "Page.loadEventFired";
        if ["Log.entryAdded", "Runtime.exceptionThrown", "Page.javascriptDialogOpening"]
            .contains(&method)
        {
            self.errors.push(message.to_string());
        }
        message
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
