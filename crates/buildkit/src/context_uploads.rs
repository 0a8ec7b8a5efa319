//! Pairs builds with the contexts that clients upload in separate requests.

use skep_model::{Error, Result};
use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::sync::oneshot;

/// How long a build waits for its context to be uploaded, and how long an uploaded context waits for its build.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(30);

/// A build context uploaded in a separate request.
pub type UploadedContext = Box<dyn AsyncRead + Send + Unpin>;

/// Matches uploaded build contexts with their builds, which arrive in separate requests. Whichever arrives first waits
/// here, keyed by the build's name.
#[derive(Default)]
pub(crate) struct PendingContextUploads(Mutex<HashMap<String, ContextHandoverState>>);

/// The state of handing an uploaded context to its build: either the context is waiting for the build, or the build is
/// waiting for the context.
enum ContextHandoverState {
    Context(UploadedContext),
    Build(oneshot::Sender<UploadedContext>),
}

impl PendingContextUploads {
    /// Hands a context to the named build, or stores it until the build asks for it.
    pub(crate) fn deliver_to_build(&self, build: &str, context: UploadedContext) -> Result<()> {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match slots.remove(build) {
            Some(ContextHandoverState::Build(waiting)) => {
                waiting.send(context).map_err(|_| Error::invalid("the build is no longer waiting for its context"))
            }
            Some(ContextHandoverState::Context(_)) => Err(Error::conflict("the build already has a context")),
            None => {
                slots.insert(build.to_owned(), ContextHandoverState::Context(context));
                Ok(())
            }
        }
    }

    /// Removes the named build's entry, dropping any uploaded context that the build never used.
    pub(crate) fn discard(&self, build: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(build);
    }

    pub(crate) async fn wait_for_context(&self, build: &str) -> Result<UploadedContext> {
        let receiver = {
            let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(ContextHandoverState::Context(context)) = slots.remove(build) {
                return Ok(context);
            }
            let (sender, receiver) = oneshot::channel();
            slots.insert(build.to_owned(), ContextHandoverState::Build(sender));
            receiver
        };
        match tokio::time::timeout(UPLOAD_WAIT_MAX, receiver).await {
            Ok(Ok(context)) => Ok(context),
            _ => {
                self.discard(build);
                Err(Error::invalid("the context of the build was not sent"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn a_context_and_its_build_find_each_other_in_either_order() {
        let uploads = PendingContextUploads::default();
        uploads.deliver_to_build("a", Box::new(&b"first"[..])).unwrap();
        let mut text = String::new();
        uploads.wait_for_context("a").await.unwrap().read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "first");
        let (taken, given) =
            tokio::join!(uploads.wait_for_context("b"), async { uploads.deliver_to_build("b", Box::new(&b"x"[..])) });
        assert!(taken.is_ok() && given.is_ok());
    }
}
