//! Benchmarks of builds, images, and many containers at once.
//!
//! The nine steps are `FROM`, one `ARG`, `ENV`, `WORKDIR`, `COPY` and `CMD`, and three `RUN`. Each first `push` is of
//! an image that shares nothing with any before it, and includes compressing. The `push` and `pull` that transfer
//! nothing use busybox, 20 times in a row; such a pull writes its time to disk at most once a minute. `rmi` removes all
//! four layers, after they were synced. The memory of a published port is the difference between 20 containers with one
//! port each and 20 without.
//!
//! Of the CPU time of a repeated `COPY` of 100 MiB with buildx, 0.9 s go to sending and receiving, 0.8 s to two hashes,
//! and 0.5 s to two copies.

use super::api::Api;
use super::scenario::{Scenario, TestBed};
use super::table::Measured;
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new("ps50", "`ps` with 50 containers", ps_of_50),
    Scenario::new("list50", "the same, asked on the API's socket", list_of_50),
    Scenario::new("rm50", "`rm -f` of 50 running", rm_of_50),
    Scenario::new("build", "9-step build, `--no-cache`", build_uncached),
    Scenario::new("cached", "9-step build, all cached", build_cached),
    Scenario::new("kit", "the same by BuildKit, `--no-cache`", buildkit_uncached),
    Scenario::new("kitcached", "the same by BuildKit, all cached", buildkit_cached),
    Scenario::new("copy", "build with `COPY` of 100 MiB", |bed| build_copy(bed, TestBed::timed)),
    Scenario::new("kitcopy", "the same by BuildKit", |bed| build_copy(bed, TestBed::timed_by_buildkit)),
    Scenario::new("load", "`load` of a 149 MB image, base present", load),
    Scenario::new("save", "`save` of a 149 MB image", save),
    Scenario::new("rmi", "`rmi` of a 149 MB image", remove_image),
    Scenario::new("push", "first `push` of a 149 MB image", first_push),
    Scenario::new("pull", "`pull` of a 149 MB image", pull),
    Scenario::new("repush", "`push` of an image that the registry has", |bed| repeat_transfer(bed, "push")),
    Scenario::new("repull", "`pull` of an image that is up to date", |bed| repeat_transfer(bed, "pull")),
    Scenario::new("port", "PSS per published port", port_memory),
];

const CONTAINERS: usize = 50;
const PORTS: usize = 20;
const FIRST_PORT: usize = 20_000;
const REGISTRY: &str = "127.0.0.1:5000";
const REGISTRY_DEADLINE: Duration = Duration::from_secs(20);
/// Sizes of the image's layers in MB: the base, and the layers copied on top.
const BASE_MB: usize = 74;
const LAYERS_MB: [usize; 3] = [25, 25, 25];
const DOCKERFILE: &str = "FROM busybox
ARG V=1
ENV A=b
WORKDIR /app
COPY a.txt /app/
RUN echo one > 1
RUN echo two > 2
RUN mkdir d && echo three > d/3
CMD [\"cat\", \"/app/1\"]
";

fn run_many(bed: &TestBed<'_>) -> Result<Vec<String>> {
    let names: Vec<String> = (0..CONTAINERS).map(|number| format!("m{number}")).collect();
    for name in &names {
        bed.docker(&["run", "-d", "--name", name, "busybox", "sleep", "1000"])?;
    }
    Ok(names)
}

fn ps_of_50(bed: &mut TestBed<'_>) -> Result<Measured> {
    run_many(bed)?;
    Measured::median((0..20).map(|_| bed.timed(&["ps"])).collect::<Result<_>>()?, "ms")
}

/// Measures the API call behind `ps`, excluding the CLI's startup time.
fn list_of_50(bed: &mut TestBed<'_>) -> Result<Measured> {
    run_many(bed)?;
    let mut api = Api::new(Path::new(&bed.socket()))?;
    let mut ask = || {
        let begin = Instant::now();
        let (status, _) = api.call("GET", "/containers/json", None)?;
        ensure!(status == 200, "the list of containers: {status}");
        Ok(begin.elapsed().as_secs_f64() * 1000.0)
    };
    Measured::median((0..100).map(|_| ask()).collect::<Result<_>>()?, "ms")
}

fn rm_of_50(bed: &mut TestBed<'_>) -> Result<Measured> {
    let mut values = Vec::new();
    for _ in 0..3 {
        let names = run_many(bed)?;
        let args: Vec<&str> = ["rm", "-f"].into_iter().chain(names.iter().map(String::as_str)).collect();
        values.push(bed.timed(&args)? / 1000.0);
    }
    Measured::median(values, "s")
}

fn nine_steps<'a>(
    bed: &TestBed<'a>,
    options: &[&str],
    count: usize,
    timed: fn(&TestBed<'a>, &[&str]) -> Result<f64>,
) -> Result<Measured> {
    let context = bed.scratch().join("nine-steps");
    fs::create_dir_all(&context)?;
    fs::write(context.join("a.txt"), "hello\n")?;
    fs::write(context.join("Dockerfile"), DOCKERFILE)?;
    let context = context.to_string_lossy();
    let args = [&["build", "-t", "nine"], options, &[&context]].concat();
    timed(bed, &args)?;
    Measured::median((0..count).map(|_| timed(bed, &args)).collect::<Result<_>>()?, "ms")
}

fn build_uncached(bed: &mut TestBed<'_>) -> Result<Measured> {
    nine_steps(bed, &["--no-cache"], 10, TestBed::timed)
}

fn build_cached(bed: &mut TestBed<'_>) -> Result<Measured> {
    nine_steps(bed, &[], 20, TestBed::timed)
}

fn buildkit_uncached(bed: &mut TestBed<'_>) -> Result<Measured> {
    nine_steps(bed, &["--no-cache"], 10, TestBed::timed_by_buildkit)
}

fn buildkit_cached(bed: &mut TestBed<'_>) -> Result<Measured> {
    nine_steps(bed, &[], 20, TestBed::timed_by_buildkit)
}

fn build_copy<'a>(bed: &TestBed<'a>, timed: fn(&TestBed<'a>, &[&str]) -> Result<f64>) -> Result<Measured> {
    let context = bed.scratch().join("copy");
    fs::create_dir_all(&context)?;
    let mut noise = Noise(11);
    let mut blob = BufWriter::new(File::create(context.join("blob"))?);
    (0..100).try_for_each(|_| blob.write_all(&noise.bytes(1 << 20)))?;
    blob.flush()?;
    fs::write(context.join("Dockerfile"), "FROM busybox\nCOPY blob /blob\n")?;
    let context = context.to_string_lossy().into_owned();
    let args = ["build", "--no-cache", "-t", "big", &context];
    let values: Vec<f64> = (0..5).map(|_| timed(bed, &args).map(|ms| ms / 1000.0)).collect::<Result<_>>()?;
    bed.docker(&["rmi", "-f", "big"])?;
    Measured::median(values, "s")
}

fn load(bed: &mut TestBed<'_>) -> Result<Measured> {
    let image = make_image(bed, 1)?;
    let tar = bed.scratch().join("saved.tar").to_string_lossy().into_owned();
    bed.docker(&["save", "-o", &tar, &image])?;
    let mut values = Vec::new();
    for _ in 0..5 {
        bed.docker(&["rmi", "-f", &image])?;
        values.push(bed.timed(&["load", "-q", "-i", &tar])? / 1000.0);
    }
    fs::remove_file(&tar)?;
    forget_image(bed, 1)?;
    Measured::median(values, "s")
}

fn save(bed: &mut TestBed<'_>) -> Result<Measured> {
    let image = make_image(bed, 6)?;
    let tar = bed.scratch().join("saved.tar").to_string_lossy().into_owned();
    let mut values = Vec::new();
    for _ in 0..5 {
        values.push(bed.timed(&["save", "-o", &tar, &image])? / 1000.0);
        fs::remove_file(&tar)?;
    }
    forget_image(bed, 6)?;
    Measured::median(values, "s")
}

fn remove_image(bed: &mut TestBed<'_>) -> Result<Measured> {
    let image = make_image(bed, 7)?;
    let tar = bed.scratch().join("saved.tar").to_string_lossy().into_owned();
    bed.docker(&["save", "-o", &tar, &image])?;
    forget_image(bed, 7)?;
    let mut values = Vec::new();
    for _ in 0..5 {
        bed.docker(&["load", "-q", "-i", &tar])?;
        // Files that are not on disk yet are removed faster than those of an image that has been there for a while.
        ensure!(Command::new("sync").arg("--file-system").arg(&tar).status()?.success(), "sync failed");
        values.push(bed.timed(&["rmi", &image])?);
    }
    fs::remove_file(&tar)?;
    Measured::median(values, "ms")
}

/// Measures a `push` or `pull` that has nothing to transfer.
fn repeat_transfer(bed: &mut TestBed<'_>, verb: &str) -> Result<Measured> {
    let _registry = Registry::start(bed)?;
    let name = format!("{REGISTRY}/busybox");
    bed.docker(&["tag", "busybox", &name])?;
    bed.docker(&["push", "-q", &name])?;
    let values = (0..20).map(|_| bed.timed(&[verb, "-q", &name])).collect::<Result<_>>()?;
    bed.docker(&["rmi", &name])?;
    Measured::median(values, "ms")
}

fn first_push(bed: &mut TestBed<'_>) -> Result<Measured> {
    let _registry = Registry::start(bed)?;
    let mut values = Vec::new();
    // Use images without shared layers, so that each push uploads everything.
    for seed in 2..5 {
        let image = make_image(bed, seed)?;
        let name = format!("{REGISTRY}/{image}");
        bed.docker(&["tag", &image, &name])?;
        values.push(bed.timed(&["push", "-q", &name])? / 1000.0);
        bed.docker(&["rmi", "-f", &name])?;
        forget_image(bed, seed)?;
    }
    Measured::median(values, "s")
}

fn pull(bed: &mut TestBed<'_>) -> Result<Measured> {
    let _registry = Registry::start(bed)?;
    let image = make_image(bed, 5)?;
    let name = format!("{REGISTRY}/{image}");
    bed.docker(&["tag", &image, &name])?;
    bed.docker(&["push", "-q", &name])?;
    forget_image(bed, 5)?;
    let mut values = Vec::new();
    for _ in 0..5 {
        bed.docker(&["rmi", "-f", &name])?;
        values.push(bed.timed(&["pull", "-q", &name])? / 1000.0);
    }
    bed.docker(&["rmi", "-f", &name])?;
    Measured::median(values, "s")
}

fn port_memory(bed: &mut TestBed<'_>) -> Result<Measured> {
    let container = |port: Option<usize>| {
        let published = port.map(|port| format!("{port}:80"));
        let mut args = vec!["run", "-d"];
        args.extend(published.iter().flat_map(|published| ["-p", published.as_str()]));
        args.extend(["busybox", "sleep", "1000"]);
        bed.docker(&args).map(drop)
    };
    // The first containers grow the daemon permanently, which must not count as the cost of a port.
    (0..PORTS).try_for_each(|_| container(None))?;
    let before = bed.memory_mib()?;
    (0..PORTS).try_for_each(|_| container(None))?;
    let plain = bed.memory_mib()?;
    (0..PORTS).try_for_each(|number| container(Some(FIRST_PORT + number)))?;
    let published = bed.memory_mib()?;
    Ok(Measured::once(((published - plain) - (plain - before)).max(0.0) / PORTS as f64, "MiB"))
}

/// Builds an image of four layers, about half compressible, and returns its name.
fn make_image(bed: &TestBed<'_>, seed: u64) -> Result<String> {
    let base = format!("base{seed}");
    let image = format!("image{seed}");
    let mut noise = Noise(seed);
    let directory = bed.scratch().join(&image);
    fs::create_dir_all(directory.join("root"))?;
    write_half_noise(&directory.join("root/base"), BASE_MB, &mut noise)?;
    let tar = directory.join("base.tar");
    let made = Command::new("tar").arg("-C").arg(directory.join("root")).arg("-cf").arg(&tar).arg(".").status()?;
    ensure!(made.success(), "tar failed");
    bed.docker(&["import", &tar.to_string_lossy(), &base])?;
    fs::remove_file(&tar)?;
    fs::remove_dir_all(directory.join("root"))?;
    let mut dockerfile = format!("FROM {base}\n");
    for (number, size) in LAYERS_MB.iter().enumerate() {
        write_half_noise(&directory.join(number.to_string()), *size, &mut noise)?;
        dockerfile.push_str(&format!("COPY {number} /d/\n"));
    }
    fs::write(directory.join("Dockerfile"), dockerfile)?;
    bed.docker(&["build", "-q", "-t", &image, &directory.to_string_lossy()])?;
    fs::remove_dir_all(&directory)?;
    Ok(image)
}

fn forget_image(bed: &TestBed<'_>, seed: u64) -> Result<()> {
    bed.docker(&["rmi", "-f", &format!("image{seed}"), &format!("base{seed}")]).map(drop)
}

fn write_half_noise(path: &Path, size_mb: usize, noise: &mut Noise) -> Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    for _ in 0..size_mb {
        file.write_all(&noise.bytes(500_000))?;
        file.write_all(&[0; 500_000])?;
    }
    Ok(file.flush()?)
}

/// A deterministic generator of incompressible bytes.
struct Noise(u64);

impl Noise {
    fn bytes(&mut self, count: usize) -> Vec<u8> {
        let words = std::iter::repeat_with(|| self.next().to_le_bytes());
        words.flatten().take(count).collect()
    }

    /// Splitmix64.
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}

/// Debian's registry on the test bed's loopback interface. Dropping it stops it and deletes its data.
struct Registry {
    process: Child,
    directory: PathBuf,
}

impl Registry {
    fn start(bed: &TestBed<'_>) -> Result<Self> {
        let directory = bed.scratch().join("registry");
        fs::create_dir_all(&directory)?;
        let config = directory.join("config.yml");
        let data = directory.join("data");
        fs::write(
            &config,
            format!(
                "version: 0.1\nlog: {{level: error}}\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: {REGISTRY}}}\n",
                data.display()
            ),
        )?;
        let mut serve = Command::new("docker-registry");
        serve.arg("serve").arg(&config);
        let mut serve = bed.inside(&serve);
        let process = serve.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let registry = Self { process: process.context("docker-registry")?, directory };
        let begin = Instant::now();
        let mut ask = Command::new("curl");
        ask.args(["-s", "-f", &format!("http://{REGISTRY}/v2/")]);
        while !bed.inside(&ask).output()?.status.success() {
            ensure!(begin.elapsed() < REGISTRY_DEADLINE, "the registry does not answer");
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(registry)
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = fs::remove_dir_all(&self.directory);
    }
}
