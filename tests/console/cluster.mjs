// Nodes on free loopback ports, for the browser test.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { connect, createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

export async function until(what, probe) {
  for (const deadline = Date.now() + 60000; Date.now() < deadline; await setTimeout(50)) {
    if (await probe().catch(() => false)) return;
  }
  throw new Error(`not within 60 s: ${what}`);
}

async function freePorts(count) {
  const servers = Array.from({ length: count }, () => createServer().listen(0, "127.0.0.1"));
  await Promise.all(servers.map((server) => once(server, "listening")));
  const ports = servers.map((server) => server.address().port);
  await Promise.all(servers.map((server) => once(server.close(), "close")));
  return ports;
}

/** An argument is a string or a Buffer. */
function encode(args) {
  const parts = args.flatMap((arg) => [`$${Buffer.byteLength(arg)}\r\n`, arg, "\r\n"]);
  return Buffer.concat([`*${args.length}\r\n`, ...parts].map((part) => Buffer.from(part)));
}

/** Nodes are numbered from 1. One beyond the founders joins when it is started. */
export class Cluster {
  static async start(founders, flags = [], label = "zone", places = "abc") {
    const cluster = Object.assign(new Cluster(), { label, places });
    const home = mkdtempSync(join(tmpdir(), "kvorum-console-"));
    Object.assign(cluster, { founders, flags, home, children: [], ports: await freePorts(18) });
    for (let id = 1; id <= founders; id++) cluster.launch(id);
    for (let id = 1; id <= founders; id++) {
      await until(`n${id} is ready`, async () => (await fetch(`${cluster.url(id)}readyz`)).ok);
    }
    return cluster;
  }

  portsOf(id) {
    return this.ports.slice(3 * id - 3, 3 * id);
  }

  url(id) {
    return `http://127.0.0.1:${this.portsOf(id)[2]}/`;
  }

  launch(id) {
    const members = Array.from({ length: this.founders }, (_, at) => {
      const [client, peer] = this.portsOf(at + 1);
      return `${at + 1}=127.0.0.1:${client}@${peer};${this.label}=${this.places[at]}`;
    });
    const [client, peer, admin] = this.portsOf(id);
    const args = [
      ...["server", `--node-id=${id}`, `--members=${members}`, `--data-dir=${this.home}/n${id}`],
      ...[`--port=${client}`, `--peer-port=${peer}`, `--admin-port=${admin}`, "--log=error"],
    ];
    const stdio = ["ignore", "ignore", "inherit"];
    this.children[id] = spawn(process.env.KVORUM_BIN, [...args, ...this.flags], { stdio });
  }

  async kill(id, signal = "SIGKILL") {
    if (this.children[id].kill(signal)) await once(this.children[id], "exit");
  }

  /** Runs commands on a node, and returns the text of all replies. */
  async send(id, ...commands) {
    const socket = connect(this.portsOf(id)[0], "127.0.0.1");
    socket.write(Buffer.concat([...commands, ["QUIT"]].map(encode)));
    return (await socket.toArray()).join("");
  }

  async stop() {
    for (const id of Object.keys(this.children)) await this.kill(id);
    rmSync(this.home, { recursive: true });
  }
}
