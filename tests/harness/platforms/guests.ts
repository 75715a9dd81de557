/**
 * Runs a script under Wine or in an emulated arm64 machine, each with Debian's packages and in private namespaces
 * without a network. The script sees a directory of the host as /kit.
 */
import { spawnSync } from "node:child_process";
import { existsSync, mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { getCacheDirectory } from "../../../src/broker/server/find_binary.ts";
import { runOnHost } from "../rehearsal/booted_machines.ts";
import { tempFolder } from "../runner/tmp.ts";

const CACHE = join(getCacheDirectory()!, "marmot", "platforms");
const ISOLATE = "unshare --net --mount --pid --fork --kill-child";
/** The emulator's exit code says nothing about the script, so the machine prints this line. */
const SUCCESS = "The script has succeeded.";

export type PageSize = "4k" | "16k";

/** Returns a directory that a shell command fills once. The command gets its path as "$1". */
async function prepare(name: string, command: string): Promise<string> {
  const folder = join(CACHE, name);
  if (existsSync(folder)) return folder;
  console.log(`Installing ${name} in ${CACHE}…`);
  mkdirSync(CACHE, { recursive: true });
  await runOnHost(`set -- '${folder}.new'; rm -rf --one-file-system "$1"; ${command}; mv "$1" '${folder}'`);
  return folder;
}

function prepareDebian(name: string, options: string): Promise<string> {
  return prepare(name, `unshare --mount mmdebstrap --quiet ${options} trixie "$1" http://deb.debian.org/debian`);
}

/** Returns the directory with the executable of Deno for a platform, as npm names it. */
export function prepareDeno(platform: string, version: string): Promise<string> {
  const download = `npm pack --silent @deno/${platform}@${version}`;
  return prepare(`deno-${platform}-${version}`, `mkdir "$1"; cd "$1"; tar -xf "$(${download})" --strip 1; rm ./*.tgz`);
}

/** Shows the script's output, and returns true if it succeeds. */
function runVisibly(script: string): boolean {
  const { status } = spawnSync("bash", ["-euo", "pipefail", "-c", script], { stdio: ["ignore", "inherit", "inherit"] });
  return status === 0;
}

/** Runs a Linux script that can start Windows programs with `wine`. These see the kit as Z:/kit. */
export async function runWithWine(kit: string, script: string): Promise<boolean> {
  const system = await prepareDebian("wine", "--variant=apt --include=wine,wine64");
  await using scratch = await tempFolder();
  const boot = "wineboot -i > /dev/null 2>&1";
  // The first boot creates the registry, which has PATH and is saved only if Wine's server lives long enough or exits.
  // The second starts Wine's own processes, so that they hold no pipe of a later program.
  writeFileSync(scratch.file("start"), `${boot}; wineserver -w; wineserver -p; ${boot}; ${script}`);
  return runVisibly(`${ISOLATE} bash -ec '
    ip link set lo up
    cd "$0"; mkdir -p kit
    mount -t proc proc proc; mount --rbind /dev dev; mount --bind -o ro "$1" kit; mount --bind "$2" tmp
    exec chroot . env -i HOME=/root PATH=/usr/bin LANG=C.UTF-8 XDG_RUNTIME_DIR=/tmp WINEDEBUG=-all NO_COLOR=1 \\
      DENO_NO_UPDATE_CHECK=1 sh -e /tmp/start' '${system}' '${kit}' '${scratch.path}'`);
}

/** Runs a script in a machine with two cores, whose files are in memory. */
export async function runOnArm64(kit: string, script: string, pages: PageSize): Promise<boolean> {
  const extract = (name: string, packages: string) =>
    prepareDebian(name, `--variant=extract --arch=arm64 --include=${packages}`);
  const image = pages === "16k" ? "linux-image-arm64-16k" : "linux-image-arm64";
  const kernel = await extract(image, image);
  const system = await extract("arm64-system", "busybox-static,dash,libstdc++6,base-files");
  await using scratch = await tempFolder();
  const init = `#!/usr/bin/busybox sh
    /usr/bin/busybox --install -s /usr/bin
    export PATH=/usr/bin HOME=/root NO_COLOR=1 DENO_NO_UPDATE_CHECK=1
    mkdir -p /proc /dev /tmp /root; mount -t proc proc /proc; mount -t devtmpfs dev /dev
    ip link set lo up; hostname arm64; echo 127.0.0.1 localhost arm64 > /etc/hosts
    grep -m 1 "KernelPageSize: *${Number.parseInt(pages)} kB" /proc/self/smaps && ${script} && echo ${SUCCESS}
    poweroff -f`;
  writeFileSync(scratch.file("init"), init, { mode: 0o755 });
  return runVisibly(`cd '${scratch.path}'
    cp -a '${system}' root; cp -a '${kit}' root/kit; mv init root/
    (cd root; find . | cpio --quiet -o -H newc) > initrd
    ${ISOLATE} qemu-system-aarch64 -M virt -cpu cortex-a76 -smp 2 -m 4G -nic none -nographic -no-reboot \\
      -kernel '${kernel}'/boot/vmlinuz-* -initrd initrd -append 'quiet panic=-1' | tee output
    grep -qF '${SUCCESS}' output`);
}
