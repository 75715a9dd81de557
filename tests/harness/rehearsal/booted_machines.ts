/**
 * Boots Debian machines with systemd-nspawn, as 10.0.0.N on a network without a route to the host. They share the
 * host's kernel and page cache, so a power cut loses no unsynced write.
 */
import { existsSync, mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import process from "node:process";
import { waitUntil } from "../processes/cluster.ts";
import { type Program, runProgram, startProgram } from "../runner/process.ts";

const PACKAGES = [
  "systemd,systemd-sysv,dbus,procps,iproute2,curl,ca-certificates,python3,sqlite3,haproxy,nginx,php-fpm,php-sqlite3",
  "podman,crun,catatonit,netavark,aardvark-dns,nftables,docker-compose",
].join();
/** The first four would change the shared kernel. */
const MASKED = "systemd-{sysctl,binfmt,modules-load,pstore} console-getty haproxy nginx php8.4-fpm";
const NETWORK = `marmot-rehearsal-${process.pid}`;
/** Lists the cgroup hierarchies in which each machine's systemd needs its own group. */
const HIERARCHIES = `$(awk '$3 == "cgroup2" || $4 ~ /name=systemd/ { print $2 }' /proc/mounts)`;
const COMMAND_TIMEOUT_MS = 600_000;

export async function runChecked(
  command: readonly string[],
  input = "",
  timeoutMs = COMMAND_TIMEOUT_MS,
): Promise<string> {
  const { code, stdout, stderr } = await runProgram(command, { input, timeoutMs });
  if (code !== 0) throw new Error(`${command.at(-1)} exited with ${code}:\n${stdout}${stderr}`);
  return stdout.trimEnd();
}

export function runOnHost(script: string): Promise<string> {
  return runChecked(["bash", "-ec", script]);
}

/** Installs the system that all machines share, unless an earlier run has. */
export async function prepareSystem(system: string): Promise<void> {
  const marker = join(system, "prepared");
  if (existsSync(marker)) return;
  const install = ["debootstrap", "--variant=minbase", `--include=${PACKAGES}`, "trixie", system];
  await runChecked(["unshare", "--mount", ...install], "", 3 * COMMAND_TIMEOUT_MS);
  await runOnHost(`cd '${system}'
    rm -f var/cache/apt/archives/*.deb var/lib/dbus/machine-id etc/hostname
    rm -f etc/systemd/system/{timers.target.wants/*,default.target.wants/{podman,netavark}*}
    truncate -s 0 etc/{machine-id,resolv.conf}
    echo 127.0.0.1 localhost machine{1..9} > etc/hosts
    for unit in ${MASKED}; do ln -sf /dev/null etc/systemd/system/$unit.service; done`);
  writeFileSync(marker, "");
}

export class BootedNetwork implements AsyncDisposable {
  readonly machines: BootedMachine[] = [];

  /** @param folder has the disks, and the directory `shared`, which each machine sees as /shared */
  private constructor(readonly system: string, readonly folder: string) {}

  static async create(system: string, folder: string): Promise<BootedNetwork> {
    mkdirSync(join(folder, "shared"));
    await runOnHost(`ip netns add ${NETWORK}; ip -n ${NETWORK} link add lan up type bridge`);
    return new BootedNetwork(system, folder);
  }

  async add(number: number): Promise<BootedMachine> {
    const machine = new BootedMachine(this, number);
    this.machines.push(machine);
    await machine.boot();
    return machine;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    for (const machine of this.machines) await machine.cutPower();
    await runOnHost(`ip netns delete ${NETWORK}`);
  }
}

export class BootedMachine {
  readonly address: string;
  private readonly name: string;
  private container: Program | undefined;

  constructor(private readonly network: BootedNetwork, private readonly number: number) {
    this.address = `10.0.0.${number}`;
    this.name = `${NETWORK}-${number}`;
  }

  async boot(): Promise<void> {
    const { name, number, network: { folder, system } } = this;
    await runOnHost(`mkdir -p '${folder}'/${number}/{upper,work,root,containers}
      ip netns add ${name}
      ip -n ${NETWORK} link add port${number} type veth peer eth0 address 02:00:00:00:00:0${number} netns ${name}
      ip -n ${NETWORK} link set port${number} master lan up
      ip -n ${name} addr add ${this.address}/24 dev eth0
      ip -n ${name} link set eth0 up`);
    const script = `cd '${folder}/${number}'
      for root in ${HIERARCHIES}; do mkdir -p $root/${name}; echo $$ > $root/${name}/cgroup.procs; done
      mount -t overlay overlay -o 'lowerdir=${system},upperdir=upper,workdir=work' root
      export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 SYSTEMD_NSPAWN_API_VFS_WRITABLE=network
      exec systemd-nspawn --boot --directory=root --machine=${name} --hostname=machine${number} --register=no \\
        --keep-unit --link-journal=no --resolv-conf=off --console=read-only --bind='${folder}/shared:/shared' \\
        --network-namespace-path=/run/netns/${name} --capability=CAP_NET_ADMIN \\
        --bind="$PWD/containers:/var/lib/containers" --system-call-filter='@keyring bpf'`;
    this.container = await startProgram(["unshare", "--mount", "bash", "-ec", script]);
    await this.container.waitFor("Basic System");
    await this.until("true");
  }

  /** Returns the host's command that runs its next argument as a script on this machine. */
  shell(user = "root"): string[] {
    const enter = `nsenter --target ${this.findInit()} --all env -i PATH=/usr/bin`;
    const run = `systemd-run --quiet --pipe --wait --collect --expand-environment=no --uid=${user}`;
    return `${enter} ${run} --property=WorkingDirectory=~ -- bash -ec`.split(" ");
  }

  /** Runs a script in the user's home directory, and returns its output. Throws if it fails. */
  run(script: string, user = "root"): Promise<string> {
    return runChecked([...this.shell(user), script]);
  }

  /** Repeats a script until it succeeds. */
  async until(script: string, user = "root"): Promise<void> {
    const succeeds = async () => (await runProgram([...this.shell(user), `${script} || ! sleep 1`])).code === 0;
    await waitUntil(`${this.address} passes ${script}`, succeeds, { timeoutMs: COMMAND_TIMEOUT_MS / 2 });
  }

  async write(path: string, text: string): Promise<void> {
    const mode = text.startsWith("#!") ? 755 : 644;
    await runChecked(
      [...this.shell(), `mkdir -p $(dirname ${path}); cat > ${path}; chmod ${mode} ${path}`],
      `${text}\n`,
    );
  }

  /** Reads the disk, so the machine need not be running. */
  readJournal(): Promise<string> {
    return runOnHost(`journalctl --merge --directory '${this.network.folder}/${this.number}/upper/var/log/journal'`);
  }

  async reboot(): Promise<void> {
    // This signal makes systemd shut down.
    await this.halt("RTMIN+4");
    await this.boot();
  }

  async cutPower(): Promise<void> {
    if (this.container === undefined) return;
    await runOnHost(`ip -n ${NETWORK} link set port${this.number} down`);
    await this.halt("KILL");
  }

  private async halt(signal: string): Promise<void> {
    const init = this.findInit();
    if (init !== "") await runOnHost(`kill -s ${signal} ${init}`);
    await this.container!.exited;
    this.container = undefined;
    await runOnHost(`ip -n ${NETWORK} link delete port${this.number}; ip netns delete ${this.name}
      for root in ${HIERARCHIES}; do
        while [ -d $root/${this.name} ]; do find $root/${this.name} -depth -type d -delete || sleep 0.2; done
      done`);
  }

  /** Returns the process ID of the machine's systemd, or an empty string if it has exited. */
  private findInit(): string {
    const { pid } = this.container!;
    const path = `/proc/${pid}/task/${pid}/children`;
    return existsSync(path) ? readFileSync(path, "utf8").trim() : "";
  }
}
