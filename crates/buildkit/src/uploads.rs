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
pub type Upload = Box<dyn AsyncRead + Send + Unpin>;

/// Contexts that wait for their builds, by the build's name.
#[derive(Default)]
pub(crate) struct Uploads(Mutex<HashMap<String, UploadSlot>>);

/// The state of handing an uploaded context to its build: either the context is waiting for the build, or the build is
/// waiting for the context.
enum UploadSlot {
    Context(Upload),
    Build(oneshot::Sender<Upload>),
}

impl Uploads {
    /// Hands a context to the named build, or stores it until the build asks for it.
    pub(crate) fn give(&self, build: &str, context: Upload) -> Result<()> {
        let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match slots.remove(build) {
            Some(UploadSlot::Build(waiting)) => {
                waiting.send(context).map_err(|_| Error::invalid("the build is no longer waiting for its context"))
            }
            Some(UploadSlot::Context(_)) => Err(Error::conflict("the build already has a context")),
            None => {
                slots.insert(build.to_owned(), UploadSlot::Context(context));
                Ok(())
            }
        }
    }

    /// Removes the named build's entry, dropping any uploaded context that the build never used.
    pub(crate) fn forget(&self, build: &str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(build);
    }

    pub(crate) async fn take(&self, build: &str) -> Result<Upload> {
        let receiver = {
            let mut slots = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if let Some(UploadSlot::Context(context)) = slots.remove(build) {
                return Ok(context);
            }
            let (sender, receiver) = oneshot::channel();
            slots.insert(build.to_owned(), UploadSlot::Build(sender));
            receiver
        };
        match tokio::time::timeout(UPLOAD_WAIT_MAX, receiver).await {
            Ok(Ok(context)) => Ok(context),
            _ => {
                self.forget(build);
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
        let uploads = Uploads::default();
        uploads.give("a", Box::new(&b"first"[..])).unwrap();
        let mut text = String::new();
        uploads.take("a").await.unwrap().read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "first");
        let (taken, given) = tokio::join!(uploads.take("b"), async { uploads.give("b", Box::new(&b"x"[..])) });
        assert!(taken.is_ok() && given.is_ok());
    }
}
