//! A build that takes all CPU and memory of a machine, and the response times of a site meanwhile.

use crate::{Lab, Node};
use anyhow::{Result, ensure};
use std::fs;

/// `tail` keeps its endless line in memory. The ulimit protects the host if no other limit works.
const DOCKERFILE: &str = "FROM busybox
RUN for n in 1 2 3 4 5 6 7 8; do yes >/dev/null & done; sleep 5; ulimit -v 3000000; tail /dev/zero
";

/// Runs the build on a machine with a memory limit and the image `busybox`.
///
/// # Errors
/// The build does not end with "out of memory".
pub fn run(node: &Node) -> Result<()> {
    let context = node.scratch().join("hungry");
    fs::create_dir_all(&context)?;
    fs::write(context.join("Dockerfile"), DOCKERFILE)?;
    let said = node.refused(&["build", &context.to_string_lossy()])?;
    ensure!(said.contains("it ran out of memory"), "the build has failed otherwise, or timed out: {said}");
    Ok(())
}

#[derive(Debug, Default)]
pub struct Responses {
    /// The times of all requests, shortest first.
    pub times_ms: Vec<f64>,
    pub failed: usize,
}

impl Responses {
    #[must_use]
    pub fn percentile_ms(&self, percent: usize) -> f64 {
        self.times_ms.get((self.times_ms.len() * percent).div_ceil(100).saturating_sub(1)).copied().unwrap_or_default()
    }
}

/// Requests `https://app.test/` from outside, 20 times a second, while `work` runs.
///
/// # Errors
/// `work` fails.
pub fn request_during(lab: &Lab, node: &Node, work: impl FnOnce() -> Result<()> + Send) -> Result<Responses> {
    let script = format!(
        "curl -sk --noproxy '*' --max-time 10 --rate 20/s --resolve app.test:443:{} -o /dev/null \
         -w '%{{http_code}} %{{time_total}}\\n' 'https://app.test/?[1-10]' || true",
        node.address()
    );
    std::thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut responses = Responses::default();
        while !work.is_finished() {
            let output = lab.outside_ok(&["sh", "-c", &script])?;
            for (status, seconds) in output.lines().filter_map(|line| line.split_once(' ')) {
                responses.failed += usize::from(status != "200");
                responses.times_ms.push(seconds.parse::<f64>()? * 1000.0);
            }
        }
        work.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        ensure!(!responses.times_ms.is_empty(), "no request was made");
        responses.times_ms.sort_by(f64::total_cmp);
        Ok(responses)
    })
}
