//! Prints a build's progress.
//!
//! Stages run concurrently, but their text output must follow Dockerfile order. Each stage therefore writes to its own
//! buffer, and the [`ProgressPrinter`] drains the buffers one after another. Structured events carry their step number,
//! so they are sent immediately.

use super::error::{BuildError, BuildResult};
use futures_util::stream::{self, StreamExt, select_all};
use skep_image::progress::{BuildEvent, Progress, ProgressSender};
use skep_os::now;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Number of hex digits of an ID shown in the output.
const SHORT_ID_LENGTH: usize = 12;
/// Maximum bytes of output that a quiet build buffers to show on failure.
const QUIET_BUFFER_BYTES_MAX: usize = 1 << 20;
/// Capacity of a stage's output channel.
const STAGE_QUEUE_MAX: usize = 256;
/// Maximum bytes of a stage's output to buffer while earlier stages are still printing. Any further output is dropped.
/// Blocking the stage instead could deadlock, because it could hold a cache mount's lock that an earlier stage needs.
const STAGE_BUFFER_BYTES_MAX: usize = 64 << 20;
/// Each build warning is reported to the client as an extra step, and this is the step number of the first warning. It
/// is high so that it cannot collide with the numbers of the Dockerfile's steps.
const FIRST_WARNING: u32 = 1 << 21;
/// Capacity of the queue of image pull progress reports that wait to be converted to build events.
const PULL_REPORTS_MAX: usize = 16;

/// The output format of a build.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OutputStyle {
    /// Plain text lines, as Docker's classic builder prints them.
    #[default]
    Text,
    /// Only the image ID, or the full output if the build fails.
    Quiet,
    /// Structured [`BuildEvent`]s.
    Events,
}

/// Sends a build's output to the client. There is one per build.
#[derive(Debug)]
pub(crate) struct ProgressPrinter {
    sender: ProgressSender,
    style: OutputStyle,
    held: String,
    warnings: u32,
    /// Number of steps reported so far.
    steps: Arc<AtomicU32>,
    /// The platform that is currently being built in a multi-platform build.
    platform: String,
}

/// A stage's output, buffered while earlier stages run.
#[derive(Debug, Default)]
struct StageOutputBuffer {
    pieces: VecDeque<Progress>,
    bytes: usize,
    left_out: usize,
    ended: bool,
}

impl StageOutputBuffer {
    fn push(&mut self, progress: Progress) {
        let Progress::Stream(text) = &progress else { return self.pieces.push_back(progress) };
        if self.bytes + text.len() > STAGE_BUFFER_BYTES_MAX {
            self.left_out += text.len();
            return;
        }
        self.bytes += text.len();
        self.pieces.push_back(progress);
    }

    fn pop(&mut self) -> Option<Progress> {
        let next = self.pieces.pop_front();
        if next.is_none() && self.left_out > 0 {
            let text =
                format!("\n[{} bytes of this stage's output are left out]\n", std::mem::take(&mut self.left_out));
            return Some(Progress::Stream(text));
        }
        if let Some(Progress::Stream(text)) = &next {
            self.bytes -= text.len();
        }
        next
    }
}

/// The handle through which one stage reports its progress.
#[derive(Debug, Clone)]
pub(crate) struct StageProgressReporter {
    sender: ProgressSender,
    style: OutputStyle,
    stopped: CancellationToken,
    steps: Arc<AtomicU32>,
    platform: String,
    /// The number of the running step.
    step: Option<u32>,
}

impl ProgressPrinter {
    pub(crate) fn new(sender: ProgressSender, style: OutputStyle) -> Self {
        Self { sender, style, held: String::new(), warnings: 0, steps: Arc::default(), platform: String::new() }
    }

    /// Labels the following steps with this platform.
    pub(crate) fn set_platform_label(&mut self, platform: &str) {
        self.platform = format!("{platform} ");
    }

    /// Creates an output handle for each of `count` build stages, and the matching receivers to pass to
    /// [`ProgressPrinter::forward_stage_output`]. Cancelling the token `stopped` cancels all of these stages.
    pub(crate) fn create_stage_outputs(
        &self,
        count: usize,
        stopped: &CancellationToken,
    ) -> (Vec<StageProgressReporter>, Vec<mpsc::Receiver<Progress>>) {
        let output = |sender| StageProgressReporter {
            sender,
            style: self.style,
            stopped: stopped.clone(),
            steps: Arc::clone(&self.steps),
            platform: self.platform.clone(),
            step: None,
        };
        if self.style == OutputStyle::Events {
            return ((0..count).map(|_| output(self.sender.clone())).collect(), Vec::new());
        }
        let lanes = (0..count).map(|_| mpsc::channel(STAGE_QUEUE_MAX));
        lanes.map(|(sender, receiver)| (output(sender), receiver)).unzip()
    }

    /// Forwards the stages' output to the client in stage order, until all channels are closed.
    pub(crate) async fn forward_stage_output(&mut self, lanes: Vec<mpsc::Receiver<Progress>>) {
        let mut held: Vec<StageOutputBuffer> = lanes.iter().map(|_| StageOutputBuffer::default()).collect();
        let mut arriving = select_all(lanes.into_iter().enumerate().map(|(number, mut lane)| {
            let pieces = stream::poll_fn(move |context| lane.poll_recv(context)).map(Some);
            pieces.chain(stream::iter([None])).map(move |piece| (number, piece))
        }));
        let mut current = 0;
        while let Some(lane) = held.get_mut(current) {
            while let Some(progress) = lane.pop() {
                if self.send_or_buffer_if_quiet(progress).await.is_err() {
                    // Dropping the receivers cancels the stages.
                    return;
                }
            }
            if lane.ended {
                current += 1;
                continue;
            }
            let arrived = tokio::select! {
                arrived = arriving.next() => arrived,
                // Otherwise a command without output would keep running after the client has left.
                () = self.sender.closed() => return,
            };
            let Some((number, piece)) = arrived else { return };
            match piece {
                Some(progress) => held[number].push(progress),
                None => held[number].ended = true,
            }
        }
    }

    /// Prints text in the format of Docker's classic builder. Does nothing if the client asked for structured events
    /// instead.
    pub(crate) async fn print(&mut self, text: impl Into<String>) -> BuildResult<()> {
        if self.style == OutputStyle::Events {
            Ok(())
        } else {
            self.send_or_buffer_if_quiet(Progress::Stream(text.into())).await
        }
    }

    /// Reports a warning about the whole build.
    pub(crate) async fn warn(&mut self, text: &str) -> BuildResult<()> {
        if self.style != OutputStyle::Events {
            return self.send_or_buffer_if_quiet(Progress::Stream(format!("[Warning] {text}\n"))).await;
        }
        self.warnings += 1;
        let step = FIRST_WARNING + self.warnings;
        let at = now();
        let name = format!("[internal] warning: {text}");
        self.send(Progress::Build(BuildEvent::Started { step, name, at })).await?;
        let ended = BuildEvent::Finished { step, cached: false, error: String::new(), at };
        self.send(Progress::Build(ended)).await
    }

    /// Prints the image ID if the build is quiet.
    pub(crate) async fn print_image_id_if_quiet(&mut self, id: &str) -> BuildResult<()> {
        if self.style == OutputStyle::Quiet { self.send(Progress::Stream(format!("{id}\n"))).await } else { Ok(()) }
    }

    /// Prints the output that `--quiet` has held back, so that the user can see why the build failed.
    pub(crate) async fn print_suppressed_output(&mut self) {
        let held = std::mem::take(&mut self.held);
        if !held.is_empty() {
            // The build has already failed, so a disconnected client does not matter.
            let _ = self.send(Progress::Stream(held)).await;
        }
    }

    async fn send_or_buffer_if_quiet(&mut self, progress: Progress) -> BuildResult<()> {
        if self.style != OutputStyle::Quiet {
            return self.send(progress).await;
        }
        if self.sender.is_closed() {
            return Err(BuildError::Cancelled);
        }
        if let Progress::Stream(text) = progress
            && self.held.len() + text.len() <= QUIET_BUFFER_BYTES_MAX
        {
            self.held.push_str(&text);
        }
        Ok(())
    }

    async fn send(&self, progress: Progress) -> BuildResult<()> {
        self.sender.send(progress).await.map_err(|_| BuildError::Cancelled)
    }
}

impl StageProgressReporter {
    /// Prints text in the format of Docker's classic builder. If the client asked for structured events instead, only
    /// checks whether the build was cancelled.
    pub(crate) async fn print(&self, text: impl Into<String>) -> BuildResult<()> {
        if self.style == OutputStyle::Events {
            self.ensure_not_cancelled()
        } else {
            self.send(Progress::Stream(text.into())).await
        }
    }

    /// Prints a command's output, or a warning.
    pub(crate) async fn print_command_output(&self, text: String, is_error: bool) -> BuildResult<()> {
        if self.style != OutputStyle::Events {
            // The classic builder prints stderr in red, even to non-terminals.
            return self.print(if is_error { format!("\x1b[91m{text}\x1b[0m") } else { text }).await;
        }
        let step = self.step.unwrap_or_default();
        self.send_event(BuildEvent::Log { step, is_error, data: text.into_bytes(), at: now() }).await
    }

    /// Reports the image ID of a finished stage.
    pub(crate) async fn report_image_id(&self, id: &str) -> BuildResult<()> {
        if self.style == OutputStyle::Events { Ok(()) } else { self.send(Progress::ImageId(id.to_owned())).await }
    }

    /// Emits the event that a step has started, named like `[builder 2/5] RUN make`. `place` is the part in brackets
    /// and `text` is the instruction. Nothing is sent if the client asked for plain text output.
    pub(crate) async fn report_step_started(&mut self, place: &str, text: &str) -> BuildResult<()> {
        let name = format!("[{}{place}] {text}", self.platform);
        let step = self.steps.fetch_add(1, Ordering::Relaxed) + 1;
        self.step = Some(step);
        self.send_event(BuildEvent::Started { step, name, at: now() }).await
    }

    /// Emits the finish event of the running step.
    pub(crate) async fn report_step_finished(&mut self, cached: bool, error: Option<&BuildError>) -> BuildResult<()> {
        let Some(step) = self.step.take() else { return Ok(()) };
        let error = error.map(ToString::to_string).unwrap_or_default();
        self.send_event(BuildEvent::Finished { step, cached, error, at: now() }).await
    }

    /// Runs a pull and reports its progress as build output.
    pub(crate) async fn run_pull_and_report_progress<T, F: Future<Output = T>>(
        &self,
        pull: impl FnOnce(ProgressSender) -> F,
    ) -> T {
        if self.style != OutputStyle::Events {
            return pull(self.sender.clone()).await;
        }
        let (sender, mut reports) = mpsc::channel(PULL_REPORTS_MAX);
        let step = self.step.unwrap_or_default();
        let emit = async {
            while let Some(report) = reports.recv().await {
                let Progress::Status { id: Some(id), status, current, total } = report else { continue };
                let event = BuildEvent::Transfer { step, id, what: status, current, total, at: now() };
                if self.send_event(event).await.is_err() {
                    // Dropping the receiver cancels the pull.
                    return;
                }
            }
        };
        let (pulled, ()) = tokio::join!(pull(sender), emit);
        pulled
    }

    /// Resolves when the client disconnects or another stage fails.
    pub(crate) async fn wait_for_cancellation(&self) {
        tokio::select! {
            () = self.sender.closed() => {}
            () = self.stopped.cancelled() => {}
        }
    }

    fn ensure_not_cancelled(&self) -> BuildResult<()> {
        if self.sender.is_closed() || self.stopped.is_cancelled() { Err(BuildError::Cancelled) } else { Ok(()) }
    }

    async fn send_event(&self, event: BuildEvent) -> BuildResult<()> {
        if self.style == OutputStyle::Events { self.send(Progress::Build(event)).await } else { Ok(()) }
    }

    async fn send(&self, progress: Progress) -> BuildResult<()> {
        self.sender.send(progress).await.map_err(|_| BuildError::Cancelled)
    }
}

/// Shortens `sha256:0123…` to `0123456789ab`.
pub(crate) fn short_id(id: &str) -> &str {
    let hex = id.strip_prefix("sha256:").unwrap_or(id);
    hex.get(..SHORT_ID_LENGTH).unwrap_or(hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(text: &str) -> Progress {
        Progress::Stream(text.to_owned())
    }

    #[tokio::test]
    async fn stages_that_run_side_by_side_are_reported_in_order() {
        let (sender, mut receiver) = mpsc::channel(16);
        let mut printer = ProgressPrinter::new(sender, OutputStyle::Text);
        let (mut outputs, lanes) = printer.create_stage_outputs(2, &CancellationToken::new());
        let second = outputs.pop().unwrap();
        let first = outputs.pop().unwrap();
        second.print("second").await.unwrap();
        first.print("first").await.unwrap();
        drop((first, second));
        printer.forward_stage_output(lanes).await;
        assert_eq!((receiver.recv().await, receiver.recv().await), (Some(stream("first")), Some(stream("second"))));
    }

    #[tokio::test]
    async fn a_stage_never_waits_for_those_before_it() {
        let (sender, mut receiver) = mpsc::channel(1);
        let mut printer = ProgressPrinter::new(sender, OutputStyle::Text);
        let (mut outputs, lanes) = printer.create_stage_outputs(2, &CancellationToken::new());
        let second = outputs.pop().unwrap();
        let first = outputs.pop().unwrap();
        let (release, released) = tokio::sync::oneshot::channel();
        let stages = async move {
            let later = async move {
                for _ in 0..10 * STAGE_QUEUE_MAX {
                    second.print("later\n").await.unwrap();
                }
                release.send(()).unwrap();
            };
            // Simulates a stage waiting for a cache that the other stage has locked.
            let earlier = async move {
                released.await.unwrap();
                first.print("earlier\n").await.unwrap();
            };
            tokio::join!(earlier, later);
        };
        let listening = async {
            let mut lines = Vec::new();
            while let Some(Progress::Stream(line)) = receiver.recv().await {
                lines.push(line);
            }
            lines
        };
        let telling = async move { printer.forward_stage_output(lanes).await };
        let (lines, (), ()) = tokio::join!(listening, telling, stages);
        assert_eq!((lines.len(), lines[0].as_str()), (1 + 10 * STAGE_QUEUE_MAX, "earlier\n"));
    }

    #[test]
    fn what_is_left_out_of_a_stages_output_is_said() {
        let mut lane = StageOutputBuffer::default();
        let piece = "x".repeat(STAGE_BUFFER_BYTES_MAX / 2);
        (0..3).for_each(|_| lane.push(stream(&piece)));
        assert_eq!((lane.pop(), lane.pop()), (Some(stream(&piece)), Some(stream(&piece))));
        let Some(Progress::Stream(last)) = lane.pop() else { panic!("nothing is said") };
        assert!(last.contains(&piece.len().to_string()), "{last}");
        assert_eq!(lane.pop(), None);
    }

    #[tokio::test]
    async fn a_quiet_build_says_all_only_when_it_fails() {
        let (sender, mut receiver) = mpsc::channel(16);
        let mut printer = ProgressPrinter::new(sender, OutputStyle::Quiet);
        printer.print("step\n").await.unwrap();
        assert!(receiver.try_recv().is_err());
        printer.print_suppressed_output().await;
        assert_eq!(receiver.recv().await, Some(stream("step\n")));
    }

    #[tokio::test]
    async fn a_client_that_left_ends_every_stage() {
        let (sender, receiver) = mpsc::channel(1);
        let mut printer = ProgressPrinter::new(sender, OutputStyle::Text);
        let (outputs, lanes) = printer.create_stage_outputs(2, &CancellationToken::new());
        outputs[0].print("x").await.unwrap();
        // The client reads the first message and disconnects while the stages are silent.
        let leaving = async move {
            let mut receiver = receiver;
            receiver.recv().await.unwrap();
        };
        tokio::join!(printer.forward_stage_output(lanes), leaving);
        outputs[1].wait_for_cancellation().await;
    }
}
