//! Tests of pushes to registries that are busy, require tokens or have a layer in another repository.

use crate::fake_registry::{Fake, Request, Response, respond};
use crate::store_support::{import, listen, open, tar_of};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

/// A mock registry that accepts every push.
#[derive(Default)]
struct AcceptingRegistry {
    /// The pushed blobs, as `REPOSITORY@DIGEST`.
    blobs: BTreeSet<String>,
}

impl AcceptingRegistry {
    fn respond(&mut self, request: &Request) -> Response {
        let (method, path) = request.line.split_once(' ').unwrap();
        let with = |status, name: &str, value: String| {
            let mut respond = respond(status, "");
            respond.headers.push((name.to_owned(), value));
            respond
        };
        let path = path.trim_start_matches("/v2/");
        if let Some((repository, rest)) = path.split_once("/blobs/uploads/") {
            return match (method, rest.split_once("?digest=")) {
                ("PUT", Some((_, digest))) => {
                    self.blobs.insert(format!("{repository}@{}", digest.replace("%3A", ":")));
                    respond(201, "")
                }
                _ => with(202, "Location", format!("/v2/{repository}/blobs/uploads/1")),
            };
        }
        match path.split_once("/blobs/") {
            Some((repository, digest)) if self.blobs.contains(&format!("{repository}@{digest}")) => respond(200, ""),
            Some(_) => respond(404, ""),
            None if method == "PUT" => respond(201, ""),
            None => respond(200, "{}"),
        }
    }
}

#[tokio::test]
async fn what_failed_once_is_sent_again() {
    let taken = Mutex::new(AcceptingRegistry::default());
    let failed = Mutex::new(BTreeSet::new());
    let fake = Fake::start(move |request| {
        // Fail the first upload of each blob: the layer and the config.
        let is_upload = request.line.starts_with("PUT /v2/a/blobs/uploads/");
        if is_upload && failed.lock().unwrap().insert(request.line.clone()) {
            return respond(503, "");
        }
        taken.lock().unwrap().respond(request)
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let name = format!("{}/a:1", fake.address);
    import(&store, tar_of(&[("file", "content")]), &name).await;
    let (progress, lines) = listen();
    store.push(&name, None, progress).await.unwrap();
    let lines = lines.await.unwrap();
    assert_eq!(lines.iter().filter(|line| line.contains("Retrying in ")).count(), 2, "{lines:?}");
    assert_eq!(fake.count("PUT /v2/a/blobs/uploads/"), 4);
}

#[tokio::test]
async fn a_layer_that_another_repository_has_is_not_sent_again() {
    let taken = Arc::new(Mutex::new(AcceptingRegistry::default()));
    let fake = Fake::start(move |request| {
        let may_mount = !request.line.contains("/v2/closed/");
        let mount = request.line.split_once("?mount=").filter(|_| may_mount);
        if let Some((_, source)) = mount {
            let (digest, repository) = source.split_once("&from=").unwrap();
            assert!(taken.lock().unwrap().blobs.contains(&format!("{repository}@{digest}")));
            return respond(201, "");
        }
        if request.line.contains("?mount=") {
            return respond(401, "");
        }
        taken.lock().unwrap().respond(request)
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let name = |repository: &str| format!("{}/{repository}:1", fake.address);
    import(&store, tar_of(&[("file", "content")]), &name("team/a")).await;
    let mut said = Vec::new();
    for repository in ["team/a", "team/b", "closed"] {
        store.tag(&name("team/a"), &name(repository)).unwrap();
        let (progress, lines) = listen();
        store.push(&name(repository), None, progress).await.unwrap();
        let lines = lines.await.unwrap();
        said.extend(lines.into_iter().filter_map(|line| line.split_once(": ").map(|(_, status)| status.to_owned())));
    }
    said.retain(|status| status.starts_with("Mounted") || status == "Pushed");
    assert_eq!(said, ["Pushed", "Mounted from team/a", "Pushed"], "who may not read there sends it");
}

#[tokio::test]
async fn a_token_allows_all_that_a_push_does() {
    let taken = Mutex::new(AcceptingRegistry::default());
    let address = Arc::new(Mutex::new(String::new()));
    let own = Arc::clone(&address);
    let fake = Fake::start(move |request| {
        if let Some((_, query)) = request.line.split_once("/token?") {
            assert!(query.ends_with("scope=repository%3Aa%3Apull%2Cpush"), "{query}");
            return respond(200, r#"{"token":"t"}"#);
        }
        if request.headers.contains_key("authorization") {
            return taken.lock().unwrap().respond(request);
        }
        let mut refusal = respond(401, "");
        // The challenge for the HEAD request has a smaller scope than the upload needs.
        let challenge = format!(r#"Bearer realm="http://{}/token",scope="repository:a:pull""#, own.lock().unwrap());
        refusal.headers.push(("WWW-Authenticate".into(), challenge));
        refusal
    })
    .await;
    address.lock().unwrap().clone_from(&fake.address);
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let name = format!("{}/a:1", fake.address);
    import(&store, tar_of(&[("file", "content")]), &name).await;
    let (progress, _lines) = listen();
    store.push(&name, None, progress).await.unwrap();
}

#[tokio::test]
async fn all_pages_of_tags_are_read() {
    let fake = Fake::start(|request| {
        let mut page = match request.line.as_str() {
            "GET /v2/a/tags/list" => respond(200, r#"{"name":"a","tags":["1","2"]}"#),
            "GET /v2/a/tags/list?last=2&n=2" => return respond(200, r#"{"name":"a","tags":["3"]}"#),
            "GET /v2/empty/tags/list" => return respond(200, r#"{"name":"empty","tags":null}"#),
            _ => return respond(404, ""),
        };
        page.headers.push(("Link".into(), r#"</v2/a/tags/list?last=2&n=2>; rel="next""#.into()));
        page
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).await;
    let tags = async |name: &str| store.list_remote_tags(&format!("{}/{name}", fake.address), None).await;
    assert_eq!(tags("a").await.unwrap(), ["1", "2", "3"]);
    assert!(tags("empty").await.unwrap().is_empty());
    assert!(tags("none").await.unwrap_err().message.contains("not found"));
}
