//! How an operation reaches the API and its user.

use crate::Result;
use async_trait::async_trait;
use http::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use skep_api_types::operation::LineKind;

/// A request to the API. Does not implement `Debug`, because it may hold passwords.
pub struct Request<'a> {
    pub method: Method,
    /// With the query, and without the API's version.
    pub path: &'a str,
    /// The value of `X-Registry-Auth`.
    pub registry_auth: Option<&'a str>,
    /// Null for none.
    pub body: Value,
}

#[async_trait]
pub trait Session: Sync {
    /// Returns the body of the response. A status of 400 or above is an [`crate::Error::of_response`].
    async fn request(&self, request: Request<'_>) -> Result<Vec<u8>>;

    fn print(&self, kind: LineKind, text: String);
}

impl dyn Session + '_ {
    pub(crate) async fn get<T: DeserializeOwned + Default>(&self, path: &str) -> Result<T> {
        decode(&self.get_bytes(path).await?)
    }

    /// Returns `None` if the object does not exist.
    pub(crate) async fn find<T: DeserializeOwned + Default>(&self, path: &str) -> Result<Option<T>> {
        match self.get(path).await {
            Err(error) if error.is_not_found() => Ok(None),
            found => found.map(Some),
        }
    }

    pub(crate) async fn get_bytes(&self, path: &str) -> Result<Vec<u8>> {
        self.request(Request { method: Method::GET, path, registry_auth: None, body: Value::Null }).await
    }

    pub(crate) async fn post(&self, path: &str, body: impl Serialize) -> Result<Vec<u8>> {
        let body = serde_json::to_value(body)?;
        self.request(Request { method: Method::POST, path, registry_auth: None, body }).await
    }

    pub(crate) async fn post_decoded<T: DeserializeOwned + Default>(
        &self,
        path: &str,
        body: impl Serialize,
    ) -> Result<T> {
        decode(&self.post(path, body).await?)
    }

    pub(crate) async fn delete(&self, path: &str) -> Result {
        self.request(Request { method: Method::DELETE, path, registry_auth: None, body: Value::Null }).await.map(drop)
    }

    pub(crate) fn announce(&self, text: String) {
        self.print(LineKind::Change, text);
    }

    pub(crate) fn show_progress(&self, text: String) {
        self.print(LineKind::Progress, text);
    }

    pub(crate) fn notify(&self, text: String) {
        self.print(LineKind::Notice, text);
    }

    pub(crate) fn notify_all(&self, texts: impl IntoIterator<Item = String>) {
        for text in texts {
            self.notify(text);
        }
    }
}

/// `null` gives the type's default, such as an empty list.
fn decode<T: DeserializeOwned + Default>(body: &[u8]) -> Result<T> {
    Ok(serde_json::from_slice::<Option<T>>(body)?.unwrap_or_default())
}
