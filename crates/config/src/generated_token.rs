//! The operator token that a node without `http.token_file` keeps in its data directory.
//!
//! A node's 401 response names the token's file to callers on its host. Any program can send such a hint, so a command
//! reveals the token only if the node that owns the file is running, and listens where the hint came from.

use std::{
    ffi::OsStr,
    fs::File,
    io::Read as _,
    net::{SocketAddr, UdpSocket},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{self, Path},
};

use http::HeaderValue;
use thiserror::Error;
use tollgate_api::{Grant, Token};
use tollgate_node::certificates::{ClusterSecret, IssueError};

use crate::{DataDir, DataDirError, NodeSettings, TokenFile};

/// A node has no generated token. It still starts, and refuses operators' changes.
#[derive(Debug, Error)]
pub enum GeneratedTokenError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Randomness(#[from] IssueError),
    #[error("the data directory already has another file named `{FILE}`")]
    Taken,
}

/// Gives a node that serves HTTP and has no `http.token_file` its token. It generates one if the file is missing or empty.
pub fn provide(settings: &mut NodeSettings, data: &DataDir) -> Result<(), GeneratedTokenError> {
    let serves_http = settings.http_port.is_some() || settings.http.socket.is_some();
    let options = &mut settings.front_ends;
    let files = &mut options.http_tokens.files;
    let is_configured = files
        .iter()
        .any(|it| it.grant.name == Grant::operator_token().name);
    if !serves_http || is_configured || options.trusts_local_operators {
        return Ok(());
    }
    let path = data.path().join(FILE);
    let path = path::absolute(&path).unwrap_or(path);
    let mut configured = files
        .iter()
        .filter_map(|it| path::absolute(it.path.as_ref()?).ok());
    if configured.any(|other| other == path) {
        return Err(GeneratedTokenError::Taken);
    }
    let mut text = data.read(FILE)?.unwrap_or_default().trim().to_owned();
    if text.is_empty() {
        text = format!("{START}{}", ClusterSecret::generate()?.reveal());
        data.write(FILE, &text)?;
    }
    let token = parse(&text).ok_or(GeneratedTokenError::Taken)?;
    options.token_hint = HeaderValue::from_bytes(path.as_os_str().as_bytes()).ok();
    files.push(TokenFile {
        grant: Grant::generated_token(),
        path: Some(path),
        tokens: vec![token],
    });
    if let Some(address) = settings.http_port {
        data.announce(address)?;
    }
    Ok(())
}

/// The token that the server at `sender` names, if it is that server's own and this user can read it.
#[must_use]
pub fn find(hint: &HeaderValue, sender: SocketAddr) -> Option<String> {
    let path = Path::new(OsStr::from_bytes(hint.as_bytes()));
    let holder = DataDir::holder(path.parent()?)?;
    let file = path.is_file().then(|| File::open(path))?.ok()?;
    // Otherwise another account could link to the token from a directory of its own.
    if file.metadata().ok()?.uid() != holder.owner || !serves(holder.address, sender) {
        return None;
    }
    let mut text = String::new();
    file.take(Token::MAX_LENGTH as u64)
        .read_to_string(&mut text)
        .ok()?;
    parse(text.trim()).map(|_| text.trim().to_owned())
}

fn serves(listener: SocketAddr, address: SocketAddr) -> bool {
    let is_covered = listener.ip().is_unspecified() && (listener.is_ipv6() || address.is_ipv4());
    let is_own_address = || UdpSocket::bind((address.ip(), 0)).is_ok();
    listener == address || (is_covered && listener.port() == address.port() && is_own_address())
}

fn parse(text: &str) -> Option<Token> {
    Token::new(text).ok().filter(|_| text.starts_with(START))
}

const FILE: &str = "token";
const START: &str = "tollgate-";

#[cfg(test)]
mod tests {
    use super::find;
    use crate::DataDir;

    #[test]
    fn only_the_running_owner_of_a_token_gets_it() {
        const TOKEN: &str = "tollgate-0123456789abcdef";
        let folder = tempfile::tempdir().unwrap();
        let hint = folder
            .path()
            .join("token")
            .to_str()
            .unwrap()
            .try_into()
            .unwrap();
        let find = |sender: &str| find(&hint, sender.parse().unwrap());
        for (content, listener, sender, is_found) in [
            (TOKEN, "127.0.0.1:7600", "127.0.0.1:7600", true),
            (TOKEN, "0.0.0.0:7600", "127.0.0.1:7600", true),
            (TOKEN, "127.0.0.1:7600", "127.0.0.1:7700", false),
            (TOKEN, "127.0.0.1:7600", "127.0.0.2:7600", false),
            (TOKEN, "0.0.0.0:7600", "[::1]:7600", false),
            (TOKEN, "0.0.0.0:7600", "198.51.100.77:7600", false),
            (
                "some-other-programs-secret",
                "127.0.0.1:7600",
                "127.0.0.1:7600",
                false,
            ),
        ] {
            let data = DataDir::open(folder.path()).unwrap();
            data.write("token", content).unwrap();
            data.announce(listener.parse().unwrap()).unwrap();
            assert!(DataDir::open(folder.path()).is_err());
            assert_eq!(
                find(sender).as_deref(),
                is_found.then_some(content),
                "{listener} {sender}"
            );
            drop(data);
            assert_eq!(find(sender), None);
        }
    }
}
