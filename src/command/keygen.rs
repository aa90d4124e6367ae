//! `tollgate keygen`: creates a cluster secret.

use tollgate_node::certificates::ClusterSecret;

use super::{
    Exit, Failure,
    files::{self, Readers},
};
use crate::{arguments::KeygenArguments, config::SecretFile, output};

pub(super) fn run(arguments: &KeygenArguments) -> Result<Exit, Failure> {
    let secret = match &arguments.rotate {
        Some(path) => SecretFile::read(path)?.current().successor(),
        None => ClusterSecret::generate(),
    };
    let secret = secret.map_err(|error| Failure::Runtime(error.to_string()))?;
    match &arguments.out {
        None => output::line(secret.reveal())?,
        Some(path) if arguments.keep && path.exists() => {
            SecretFile::read(path)?;
            output::note("the secret already exists; nothing was changed");
        }
        Some(path) => {
            files::refuse_existing([path])?;
            files::write_new(path, &format!("{}\n", secret.reveal()), Readers::Owner)?;
        }
    }
    Ok(Exit::Done)
}
