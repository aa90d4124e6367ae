//! The classes of requests that need different limits, and the conditions that select them in a policy file.

/// The methods that change nothing.
const READS: &str = r#"["GET", "HEAD", "OPTIONS"]"#;
/// The methods of scanners. A file manager gets 404 for a `PROPFIND` of each file that it is about to upload.
const PROBES: &str = r#"["GET", "HEAD", "POST"]"#;
/// The endings of the paths that a browser loads as parts of a page. JSON and XML are missing, because APIs use them.
/// An open tab of a Next.js site prefetches data under the id of its build, which is missing after a deploy.
const STATIC_ENDINGS: &str = ".css .js .mjs .map .wasm .png .jpg .jpeg .gif .webp .avif .svg .ico \
                              .woff .woff2 .ttf .otf .eot .mp3 .m4a .mp4 .webm .m4s .ts /_next/image /_next/data/*";
/// What a browser fetches for a page, which may be another site's.
const EMBEDDED: &str = r#"{ "header.sec-fetch-dest" = ["image", "script", "style", "font", "audio", "video", "iframe", "embed", "object", "empty"] }"#;
/// The usual paths to which a password is sent. Rails also serves `/session.json`, and PHP `/xmlrpc.php/x`.
/// The word must end the path, because `/team/login-service.git/git-upload-pack` is no login.
const LOGIN_PATHS: &str = r#"[
  "*login", "*login.php*", "*login.json", "*login.htm*", "*login.asp*", "*login.jsp", "*login.do", "*login.action",
  "*login.cgi", "*/login_check", "/login/*", "*signin", "*sign-in", "*/sign-in/email", "*sign_in", "*sign_in.json",
  "*password", "*/password/reset", "*/password_reset", "*/auth", "*/auth.json", "*/auth.php*", "*/authenticate",
  "*/session", "*/session.json", "*/sessions", "*/sessions.json", "*/token", "*/token.json", "*/token.php*",
  "*/xmlrpc.php*", "*/callback/credentials", "*/loginpost", "*_security_check", "*/authenticatebyname", "*/firstfactor",
]"#;

/// A class of requests. A login is also a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestClass {
    Static,
    Page,
    Write,
    Login,
    /// Requests that count towards a scanner's ban if they get one of its statuses.
    Missing,
}

impl RequestClass {
    /// The lines that make a limit count this class. Only `Missing` has `statuses`.
    pub(super) fn conditions(self, statuses: &[&str]) -> String {
        let patterns = Vec::from_iter(STATIC_ENDINGS.split(' ').map(|end| format!("\"*{end}\",")));
        let lines = Vec::from_iter(patterns.chunks(12).map(|line| line.join(" ")));
        let files = format!("[\n  {}\n]", lines.join("\n  "));
        match self {
            Self::Static => format!("match.method = {READS}\nmatch.path = {files}"),
            Self::Page => format!("match.method = {READS}\nexcept.path = {files}"),
            // A malformed request is logged without a method, and is no write.
            Self::Write => format!("match.method = \"*\"\nexcept.method = {READS}"),
            Self::Login => format!("match.method = \"POST\"\nmatch.path = {LOGIN_PATHS}"),
            Self::Missing => {
                let entries = Vec::from_iter(statuses.iter().map(|status| {
                    format!("{{ status = {status}, distinct = \"path\", match.method = {PROBES}, except = [{{ path = {files} }}, {EMBEDDED}] }}")
                }));
                format!("ban.for = \"1h\"\nstatuses = [{}]", entries.join(", "))
            }
        }
    }
}

/// Whether a path, without its query, is that of a static file.
pub(super) fn is_static(path: &str) -> bool {
    let path = path.to_ascii_lowercase();
    STATIC_ENDINGS
        .split(' ')
        .any(|end| match end.strip_suffix('*') {
            Some(folder) => path.contains(folder),
            None => path.ends_with(end),
        })
}
