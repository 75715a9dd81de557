/**
 * Measures a site's requests when its nodes are far apart, next to etcd on the same links. Each node needs its own network
 * namespace, because brokers that share a loopback interface can bypass the relays.
 */
import { waitUntil } from "../../../tests/harness/processes/cluster.ts";
import { type Machine, namespaceCommand } from "../../../tests/harness/faults/machines.ts";
import { type Program, startProgram } from "../../../tests/harness/runner/process.ts";
import { DATABASE, marmotCommand, runOn, startMachines } from "../edge/deployment.ts";
import { Measurement } from "../results.ts";
import { measureRound, type Scenario } from "../run.ts";
import { buildScriptCommand, type Deployment, ISSUE_TABLE } from "../site/deployments.ts";
import type { RemoteSettings } from "../site/remote_client.ts";
import type { System } from "../systems.ts";

const ROUND_TRIPS_MS = [20, 80];
const NODES = 3;
const PHASE_MS = 6_000;
const QUICK_PHASE_MS = 2_000;
/** The port for the traffic between the nodes, which they can reach only through the relays. */
const PEER_PORT = 4223;
const CLIENT_PORT = 8080;
const APPLICATION_PORT = 3000;
const WAIT = { timeoutMs: 180_000 };
const LISTENING = /listening$/m;

interface RelayedMachine {
  readonly machine: Machine;
  /** The address of the machine's relay. */
  readonly peerAddress: string;
  readonly roundTripMs: number;
  start(command: readonly string[]): Promise<Program>;
}

interface Contender {
  readonly name: string;
  readonly measuresReads: boolean;
  start(machines: readonly RelayedMachine[]): Promise<Deployment>;
}

export const DISTANCE: Scenario = {
  name: "distance",
  about: `A site's writes and reads next to etcd, with round trips of ${
    ROUND_TRIPS_MS.join(" and ")
  } ms between nodes.`,
  async measure(run) {
    const contenders: Contender[] = [
      ...run.systems.map((system): Contender => ({
        name: system.name,
        measuresReads: true,
        start: (machines) => startSite(machines, system),
      })),
      { name: "etcd", measuresReads: false, start: startEtcd },
    ];
    const cases = ROUND_TRIPS_MS.flatMap((delayMs) =>
      contenders.map((contender) => {
        return { contender, delayMs, result: new Measurement("distance", contender.name, `${delayMs} ms`, 0) };
      })
    );
    const phaseMs = run.quick ? QUICK_PHASE_MS : PHASE_MS;
    for (let round = 1; round <= run.rounds; round++) {
      for (const { contender, delayMs, result } of cases) {
        await measureRound(run, round, result, () => measureWrites(result, contender, delayMs, phaseMs));
      }
    }
    return cases.map(({ result }) => result);
  },
};

async function measureWrites(
  result: Measurement,
  contender: Contender,
  delayMs: number,
  phaseMs: number,
): Promise<string> {
  await using resources = new AsyncDisposableStack();
  const machines: RelayedMachine[] = [];
  for (const machine of await startMachines(resources, NODES)) {
    machines.push(await addRelay(resources, machine, delayMs));
  }
  const site = await contender.start(machines);
  const { machine, roundTripMs } = machines[0]!;
  const settings: RemoteSettings = { site, roundTripMs, phaseMs, measuresReads: contender.measuresReads };
  const figures = JSON.parse(await runOn(machine, buildScriptCommand("remote_client.ts", [JSON.stringify(settings)])));
  await site.verify?.();
  const summary = `${figures.bestTrips.toFixed(1)} to ${figures.worstTrips.toFixed(1)} round trips per write`;
  // A confirmed write has reached a second machine.
  if (figures.bestTrips * roundTripMs < delayMs) throw new Error(`${summary} is impossible, so a relay was bypassed.`);
  result.add({ roundTrip: roundTripMs, ...figures });
  return summary;
}

async function addRelay(resources: AsyncDisposableStack, machine: Machine, delayMs: number): Promise<RelayedMachine> {
  const start = async (command: readonly string[]) =>
    resources.use(await startProgram([...namespaceCommand(machine.namespace), ...command], { cwd: machine.folder }));
  const relay = await start(buildScriptCommand("relay.ts", [PEER_PORT, delayMs]));
  await relay.waitFor(LISTENING, WAIT);
  const [, port, roundTrip] = /port=(\d+) roundTrip=(\S+)/.exec(relay.output)!;
  return { machine, peerAddress: `${machine.address}:${port}`, roundTripMs: Number(roundTrip), start };
}

function listClientAddresses(machines: readonly RelayedMachine[]): Pick<Deployment, "hosts" | "ports"> {
  return { hosts: machines.map(({ machine }) => machine.address), ports: machines.map(() => CLIENT_PORT) };
}

async function startSite(machines: readonly RelayedMachine[], system: System): Promise<Deployment> {
  const [first, ...others] = machines as [RelayedMachine, ...RelayedMachine[]];
  first.machine.query(ISSUE_TABLE);
  const node = await startNode(first, system, []);
  const invitation = await runOn(first.machine, marmotCommand(system, "invite", DATABASE, "--uses", String(NODES - 1)));
  for (const other of others) await startNode(other, system, ["--join", invitation]);
  await node.waitFor("cluster formed", WAIT);
  const verify = () =>
    waitUntil("all nodes have the same issues, numbered without gaps", () => {
      return new Set(machines.flatMap(({ machine }) => machine.query("SELECT count(*), max(number) FROM issue")))
        .size === 1;
    });
  return { ...listClientAddresses(machines), method: "POST", verify };
}

async function startNode(
  { peerAddress, start }: RelayedMachine,
  system: System,
  flags: readonly string[],
): Promise<Program> {
  const node = await start([
    ...marmotCommand(system, "serve", DATABASE, ...flags),
    `--broker-addr=127.0.0.1:${PEER_PORT}`,
    `--advertise-addr=${peerAddress}`,
    `--proxy=0.0.0.0:${CLIENT_PORT}`,
    `--proxy-target=http://127.0.0.1:${APPLICATION_PORT}`,
    "--",
    ...buildScriptCommand("application.ts", [DATABASE, APPLICATION_PORT]),
  ]);
  await node.waitFor(LISTENING, WAIT);
  return node;
}

/** Clients put one key through etcd's JSON gateway. */
async function startEtcd(machines: readonly RelayedMachine[]): Promise<Deployment> {
  const members = machines.map(({ peerAddress }, index) => `node${index}=http://${peerAddress}`);
  for (const [index, { machine, peerAddress, start }] of machines.entries()) {
    await start([
      "etcd",
      `--name=node${index}`,
      `--initial-cluster=${members.join(",")}`,
      `--listen-peer-urls=http://127.0.0.1:${PEER_PORT}`,
      `--initial-advertise-peer-urls=http://${peerAddress}`,
      `--listen-client-urls=http://0.0.0.0:${CLIENT_PORT}`,
      `--advertise-client-urls=http://${machine.address}:${CLIENT_PORT}`,
    ]);
  }
  const body = JSON.stringify({ key: btoa("issue"), value: btoa("x") });
  return { ...listClientAddresses(machines), method: "POST", path: "/v3/kv/put", body };
}
