//! `build --output`: exports the build result to local files.

use crate::client::{RequestPayload, append_query_parameter, build_query_string};
use crate::cmd::container::copy;
use crate::{Client, CommandResult, stream};
use anyhow::{Context, anyhow};
use hyper::Method;
use std::path::PathBuf;

/// The format of a build's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OutputFormat {
    Directory,
    Tar,
    /// An image archive that `skep load` can read and that is also a valid OCI image layout.
    Image,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct BuildOutput {
    form: OutputFormat,
    /// The destination path, or `-` for stdout.
    to: String,
}

impl BuildOutput {
    /// Parses `DIR`, `-` or `type=TYPE,dest=PATH`. Returns `None` if the result is to be stored as an image in the
    /// daemon, which is the default.
    pub(super) fn parse(text: &str) -> anyhow::Result<Option<Self>> {
        let output = |form, to: &str| Ok(Some(Self { form, to: to.to_owned() }));
        if text == "-" {
            return output(OutputFormat::Tar, text);
        }
        if !text.contains('=') {
            return output(OutputFormat::Directory, text);
        }
        let mut kind = "";
        let mut to = None;
        for pair in text.split(',') {
            match pair.split_once('=') {
                Some(("type", value)) => kind = value,
                Some(("dest", value)) => to = Some(value),
                _ => return Err(anyhow!("--output {text}: {pair} is not understood: give type=TYPE,dest=PATH")),
            }
        }
        match (kind, to) {
            ("local", Some(to)) => output(OutputFormat::Directory, to),
            ("tar", to) => output(OutputFormat::Tar, to.unwrap_or("-")),
            ("docker" | "oci", Some(to)) => output(OutputFormat::Image, to),
            ("oci", None) => output(OutputFormat::Image, "-"),
            ("docker" | "image", None) => Ok(None),
            ("local", None) => Err(anyhow!("--output {text}: dest=DIR is needed")),
            _ => Err(anyhow!("--output {text}: the types are local, tar, docker and oci")),
        }
    }

    pub(super) fn is_stdout(&self) -> bool {
        self.to == "-" && self.form != OutputFormat::Directory
    }

    /// Downloads the build result to the `--output` destination. `images` holds one built image per platform, and
    /// `names` holds the tags to record if the output is an image archive.
    pub(super) async fn download(&self, client: &Client, images: &[String], names: &[String]) -> CommandResult {
        let form = match self.form {
            OutputFormat::Image if images.len() > 1 => "platforms",
            OutputFormat::Image => "",
            OutputFormat::Directory | OutputFormat::Tar => "files",
        };
        let (first, others) = images.split_first().context("the daemon reported no built image")?;
        let mut options = build_query_string(&[("names", first), ("form", form)]);
        for image in others {
            append_query_parameter(&mut options, "names", image);
        }
        for name in names.iter().filter(|_| self.form == OutputFormat::Image) {
            append_query_parameter(&mut options, "as", name);
        }
        let response = client.send(Method::GET, &format!("/images/get{options}"), &[], RequestPayload::Empty).await?;
        if self.is_stdout() {
            return stream::print_body(response).await;
        }
        if self.form != OutputFormat::Directory {
            let file = tokio::fs::File::create(&self.to).await.with_context(|| self.to.clone())?;
            return stream::copy_body_to_writer(response, file).await.map(drop);
        }
        let directory = PathBuf::from(&self.to);
        std::fs::create_dir_all(&directory).with_context(|| self.to.clone())?;
        stream::pipe_body_to_blocking_reader(response, move |reader| copy::extract_tar(reader, &directory, false))
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_are_directories_files_or_images_here() {
        let check = |text: &str, form, to: &str| {
            assert_eq!(BuildOutput::parse(text).unwrap(), Some(BuildOutput { form, to: to.into() }), "{text}");
        };
        check("out", OutputFormat::Directory, "out");
        check("-", OutputFormat::Tar, "-");
        check("type=local,dest=x", OutputFormat::Directory, "x");
        check("type=tar", OutputFormat::Tar, "-");
        check("type=oci,dest=x.tar", OutputFormat::Image, "x.tar");
        assert_eq!(BuildOutput::parse("type=docker").unwrap(), None);
        for (text, expect) in
            [("type=local", "dest=DIR"), ("type=registry", "the types are"), ("type=tar,push=true", "push=true")]
        {
            assert!(BuildOutput::parse(text).unwrap_err().to_string().contains(expect), "{text}");
        }
    }
}
