// What programs do with Node's SDK: run, build, exec, follow logs and events, copy files,
// volumes and networks.
"use strict";

const assert = require("node:assert/strict");
const fs = require("node:fs");
const os = require("node:os");
const path = require("node:path");
const { PassThrough } = require("node:stream");
const { text, buffer } = require("node:stream/consumers");
const Docker = require("dockerode");

const docker = new Docker();

/** Both outputs of a stream that carries two. */
async function outputs(stream) {
  const [out, err] = [new PassThrough(), new PassThrough()];
  docker.modem.demuxStream(stream, out, err);
  stream.on("end", () => (out.end(), err.end()));
  return Promise.all([text(out), text(err)]);
}

/** The steps of a build; the last one says whether it failed. */
function built(stream) {
  return new Promise((resolve, reject) =>
    docker.modem.followProgress(stream, (error, steps) => (error ? reject(error) : resolve(steps))),
  );
}

async function build(folder) {
  fs.writeFileSync(path.join(folder, "Dockerfile"), "FROM busybox\nARG WORD\nCOPY note /note\nRUN echo $WORD >> /note\n");
  fs.writeFileSync(path.join(folder, "note"), "from the folder\n");
  const context = { context: folder, src: ["Dockerfile", "note"] };
  const steps = await built(await docker.buildImage(context, { t: "made:1", buildargs: { WORD: "argument" } }));
  assert(steps.some((step) => step.stream?.includes("Successfully tagged made:1")), JSON.stringify(steps));
  fs.writeFileSync(path.join(folder, "Dockerfile"), "FROM busybox\nRUN exit 3\n");
  const failed = await built(await docker.buildImage(context, { t: "never" }));
  assert.match(failed.at(-1).error, /non-zero code: 3/);
}

/** With BuildKit the SDK offers its login over a session, not in a header. */
async function buildFromPrivateImage(folder) {
  const authconfig = { username: "ann", password: "hush-hush", serveraddress: "127.0.0.1:5001" };
  const base = docker.getImage("127.0.0.1:5001/base");
  await docker.getImage("busybox").tag({ repo: base.name });
  await built(await base.push({ authconfig }));
  await base.remove();
  fs.writeFileSync(path.join(folder, "Dockerfile"), `FROM ${base.name}\nRUN touch /private\n`);
  const context = { context: folder, src: ["Dockerfile"] };
  const refused = await built(await docker.buildImage(context, { t: "private", version: "2" }));
  assert.match(refused.at(-1).error, /no basic auth credentials/);
  await built(await docker.buildImage(context, { t: "private", version: "2", authconfig }));
  await docker.getImage("private").inspect();
}

async function run(folder) {
  const seen = new PassThrough();
  const [result, gone] = await docker.run("made:1", ["cat", "/note"], seen, { HostConfig: { AutoRemove: true } });
  seen.end();
  assert.equal(result.StatusCode, 0);
  assert.equal((await text(seen)).replaceAll("\r", ""), "from the folder\nargument\n");
  // It is removed after its end; whoever runs this script sets the limit.
  while ((await docker.listContainers({ all: true })).some((found) => found.Id === gone.id)) {
    await new Promise((resolve) => setTimeout(resolve, 30));
  }

  const volume = await docker.createVolume({ Name: "shelf", Labels: { a: "b" } });
  const network = await docker.createNetwork({ Name: "yard" });
  const box = await docker.createContainer({
    Image: "busybox",
    name: "box",
    Cmd: ["sh", "-c", "echo one; echo two >&2; while [ ! -e /data/go ]; do usleep 20000; done; echo three; exit 5"],
    HostConfig: { Binds: ["shelf:/data"], Init: true, NetworkMode: "yard" },
  });
  await box.start();
  const followed = await box.logs({ follow: true, stdout: true, stderr: true });
  const lines = outputs(followed);

  const exec = await box.exec({ Cmd: ["sh", "-c", "cat; echo no >&2; exit 4"], AttachStdin: true, AttachStdout: true, AttachStderr: true });
  const duplex = await exec.start({ hijack: true, stdin: true });
  duplex.end("typed in");
  assert.deepEqual(await outputs(duplex), ["typed in", "no\n"]);
  assert.equal((await exec.inspect()).ExitCode, 4);

  // Any tar will do: the box makes one, and another box gets it.
  await execute(box, ["sh", "-c", "mkdir /tmp/sent; echo hello > /tmp/sent/note"]);
  const tar = await buffer(await box.getArchive({ path: "/tmp/sent/note" }));
  await box.putArchive(tar, { path: "/data" });
  assert.equal(await execute(box, ["cat", "/data/note"]), "hello\n");

  const other = await docker.createContainer({ Image: "busybox", Cmd: ["nslookup", "box"], HostConfig: { VolumesFrom: ["box"] } });
  await network.connect({ Container: other.id, EndpointConfig: { Aliases: ["neighbour"] } });
  await network.disconnect({ Container: other.id });
  await network.connect({ Container: other.id });
  await other.start();
  assert.equal((await other.wait()).StatusCode, 0);
  await other.remove({ v: true });

  const stats = await box.stats({ stream: false });
  assert(stats.memory_stats.usage > 0);
  const end = box.wait();
  await execute(box, ["touch", "/data/go"]);
  assert.equal((await end).StatusCode, 5);
  assert.deepEqual(await lines, ["one\nthree\n", "two\n"]);
  await assert.rejects(volume.remove(), { statusCode: 409 });
  await box.remove();
  await volume.remove();
  await network.remove();
  await assert.rejects(box.inspect(), { statusCode: 404 });
}

async function execute(container, command) {
  const exec = await container.exec({ Cmd: command, AttachStdout: true, AttachStderr: true });
  const [out, err] = await outputs(await exec.start({}));
  assert.equal((await exec.inspect()).ExitCode, 0, `${command}: ${err}`);
  return out;
}

async function main() {
  assert.equal(String(await docker.ping()), "OK");
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "sdk-"));
  // Open before anything happens; it ends with the last thing that does.
  const events = await docker.getEvents({ filters: { type: ["network", "volume"] } });
  const heard = [];
  const last = new Promise((resolve) =>
    events.on("data", (data) => {
      for (const line of String(data).split("\n").filter(Boolean)) {
        const event = JSON.parse(line);
        heard.push(`${event.Type} ${event.Action}`);
        if (event.Type === "network" && event.Action === "destroy") resolve();
      }
    }),
  );
  try {
    await build(folder);
    await buildFromPrivateImage(folder);
    await run(folder);
  } finally {
    fs.rmSync(folder, { recursive: true });
  }
  await last;
  events.destroy();
  for (const expected of ["volume create", "network create", "network connect", "network disconnect", "volume destroy"]) {
    assert(heard.includes(expected), `${expected}: ${heard}`);
  }
  console.log("all is well");
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
