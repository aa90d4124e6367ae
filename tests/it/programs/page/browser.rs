//! Drives headless Chromium through the `DevTools` protocol, over two pipes.
//!
//! Messages are NUL-terminated JSON. Every wait has a timeout, and no browser outlives its test.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, Write},
    path::Path,
    process::{Child, Command, Stdio},
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::harness::until;

/// Allows for a busy host.
pub(super) const SOON: Duration = Duration::from_secs(90);
/// The error code of an evaluation whose document is gone or does not exist yet.
const SERVER_ERROR: i32 = -32000;

/// The base command for a browser with its profile in this directory.
fn command(program: &Path, profile: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .args(["--headless", "--no-sandbox", "--disable-gpu"])
        .args(["--hide-scrollbars", "--disable-dev-shm-usage"])
        .args(["--disable-background-networking", "--no-proxy-server"])
        .arg("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
        .arg(format!("--user-data-dir={}", profile.display()))
        .env("TMPDIR", profile);
    command
}

#[derive(Debug)]
pub(crate) struct Page {
    browser: Child,
    orders: File,
    answers: Receiver<Value>,
    last: u64,
    session: Value,
    _folder: TempDir,
}

impl Page {
    pub(crate) fn open(program: &Path, url: &str) -> Self {
        Self::open_with(program, url, &[])
    }

    /// As [`Self::open`], with more flags for the browser.
    pub(crate) fn open_with(program: &Path, url: &str, flags: &[&str]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let pipes = ["orders", "answers"].map(|name| folder.path().join(name));
        let made = Command::new("mkfifo").args(&pipes).status().unwrap();
        assert!(made.success());
        let told = command(program, &folder.path().join("profile"));
        // The browser reads from file descriptor 3 and writes to 4.
        let browser = Command::new("sh")
            .args(["-c", r#"exec "$@" 3<"$ORDERS" 4>"$ANSWERS""#, "sh"])
            .arg(told.get_program())
            .args(told.get_args())
            .args(flags)
            .args([
                "--remote-debugging-pipe",
                "--window-size=1200,900",
                "about:blank",
            ])
            .envs(["ORDERS", "ANSWERS"].into_iter().zip(&pipes))
            .env("TMPDIR", folder.path())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let orders = fs::OpenOptions::new().write(true).open(&pipes[0]).unwrap();
        let answered = BufReader::new(File::open(&pipes[1]).unwrap());
        let (send, answers) = mpsc::channel();
        thread::spawn(move || {
            for message in answered.split(0).map_while(Result::ok) {
                if send
                    .send(serde_json::from_slice(&message).unwrap())
                    .is_err()
                {
                    return;
                }
            }
        });
        let mut page = Self {
            browser,
            orders,
            answers,
            last: 0,
            session: Value::Null,
            _folder: folder,
        };
        let target = page.order("Target.createTarget", &json!({ "url": url }));
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        page.session = page.order("Target.attachToTarget", &attach)["sessionId"].clone();
        page.order("Page.enable", &json!({}));
        page
    }

    /// Evaluates an expression in the page; `None` if it throws or a navigation interrupts it.
    pub(crate) fn say(&mut self, expression: &str) -> Option<Value> {
        let said = json!({ "expression": expression, "returnByValue": true });
        let response = self.exchange("Runtime.evaluate", &said);
        if let Some(error) = response.get("error") {
            assert_eq!(error["code"], SERVER_ERROR, "{expression}: {error}");
            return None;
        }
        let said = &response["result"];
        let failed = said.get("exceptionDetails").is_some();
        (!failed).then(|| said["result"]["value"].clone())
    }

    /// Waits until an expression is true in the page, which may not have loaded yet.
    pub(crate) fn until(&mut self, what: &str, expression: &str) {
        until(what, SOON, || {
            (self.say(expression) == Some(json!(true))).then_some(())
        });
    }

    /// Sets the size of the viewport, and the colour scheme: `light` or `dark`.
    pub(super) fn emulate(&mut self, width: u32, height: u32, scheme: &str) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        self.order("Emulation.setDeviceMetricsOverride", &size);
        let media = json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]});
        self.order("Emulation.setEmulatedMedia", &media);
    }

    /// Waits until the first element that matches is visible and not covered by another, and clicks it.
    pub(super) fn click(&mut self, selector: &str) {
        let click = format!(
            "(target => {{
                target.scrollIntoView({{block: 'center'}});
                const {{x, y, width, height}} = target.getBoundingClientRect();
                if (target.disabled || document.elementFromPoint(x + width / 2, y + height / 2) !== target) return false;
                target.focus();
                target.click();
                return true;
            }})(document.querySelector({selector:?}))"
        );
        self.until(&format!("{selector} can be clicked"), &click);
    }

    /// Confirms the status page's dialog, and closes the warnings that may follow it.
    pub(super) fn confirm(&mut self) {
        self.click("#confirm");
        self.until("the change is made", "!byId('dialog').open");
        self.say("byId('outcome').close()");
    }

    /// Clicks an input and types into it.
    pub(super) fn type_into(&mut self, selector: &str, text: &str) {
        self.click(selector);
        self.order("Input.insertText", &json!({ "text": text }));
    }

    /// The visible part of the page as a PNG.
    pub(super) fn screenshot(&mut self) -> Vec<u8> {
        let result = self.order("Page.captureScreenshot", &json!({}));
        BASE64_STANDARD
            .decode(result["data"].as_str().unwrap())
            .unwrap()
    }

    fn order(&mut self, method: &str, params: &Value) -> Value {
        let response = self.exchange(method, params);
        assert!(response.get("error").is_none(), "{method}: {response}");
        response["result"].clone()
    }

    /// Sends a command and returns its response, which may be an error.
    fn exchange(&mut self, method: &str, params: &Value) -> Value {
        let number = self.send(method, params);
        loop {
            let message = self.answers.recv_timeout(SOON).unwrap();
            if message["id"] == number {
                return message;
            }
        }
    }

    fn send(&mut self, method: &str, params: &Value) -> u64 {
        self.last += 1;
        let mut order = json!({ "id": self.last, "method": method, "params": params });
        if !self.session.is_null() {
            order["sessionId"] = self.session.clone();
        }
        let order = format!("{order}\0");
        self.orders.write_all(order.as_bytes()).unwrap();
        self.last
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        drop(self.browser.kill());
        drop(self.browser.wait());
    }
}

#[test]
#[ignore = "needs chromium"]
fn a_wait_outlasts_reloads() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("reloads.html");
    let script = "if (++window.name < 50) location.reload()";
    fs::write(&file, format!("<script>{script}</script>")).unwrap();
    let url = format!("file://{}", file.display());
    let mut page = Page::open(&crate::programs::program("chromium"), &url);
    // A slow expression is still pending when a reload starts.
    let is_done = "{ for (let turn = 0; turn < 1e7; turn++); window.name === '50' }";
    page.until("the reloads have ended", is_done);
}
