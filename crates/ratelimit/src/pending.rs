//! Waits for the response to a request that has been queued.

use tollgate_wire::client::Response;

use crate::{error::CheckError, shared::Receiver};

/// The response. If the future is dropped while a response is unread, `release` gets the id of its permits.
pub(crate) async fn response(
    receiver: Receiver,
    release: impl Fn(&str),
) -> Result<Response, CheckError> {
    let mut pending = Pending { receiver, release };
    (&mut pending.receiver).await.unwrap_or_else(|_dropped| {
        let cause = "the client has shut down".into();
        Err(CheckError::ConnectionLost { cause })
    })
}

struct Pending<F: Fn(&str)> {
    receiver: Receiver,
    release: F,
}

impl<F: Fn(&str)> Drop for Pending<F> {
    fn drop(&mut self) {
        self.receiver.close();
        if let Ok(Ok(response)) = self.receiver.try_recv()
            && let Some(id) = response.permit_id()
        {
            (self.release)(id);
        }
    }
}
