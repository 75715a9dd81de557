/** Runs packaging/compose.yaml with Podman. The machine's own system stands in for the registry's base images. */
import { quoteShellWord } from "../../../src/core/format.ts";
import { type BootedNetwork, runOnHost } from "./booted_machines.ts";
import { Traffic } from "./traffic.ts";

const COMPOSE = "DOCKER_HOST=unix:///run/podman/podman.sock docker-compose --file /shared/packaging/compose.yaml";
/** Podman's defaults need a cgroup controller and limits that a nested machine may lack. */
const LIMITS = '[containers]\npids_limit = 0\ndefault_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]';

export async function rehearseCompose(network: BootedNetwork): Promise<void> {
  const machine = await network.add(8);
  await machine.write("/etc/containers/containers.conf", LIMITS);
  await runOnHost(`tar -C '${network.system}' -cf '${network.folder}/shared/system.tar' .`);
  await machine.run(`cd /shared
    podman import --change 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' \\
      --change 'CMD ["haproxy", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]' system.tar base
    rm system.tar
    podman tag base $(grep -oh 'docker.io/.*' packaging/{compose.yaml,site.Containerfile})
    podman build --format docker --tag docker.io/library/marmot-sample-site --file packaging/site.Containerfile .
    systemctl start podman.socket
    ${COMPOSE} up --no-build --detach`);
  const exec = (name: string, script: string) => `podman exec marmot-${name}-1 sh -c ${quoteShellWord(script)}`;
  const waitForBrokers = (name: string) =>
    machine.until(exec(name, "[ $(marmot nodes app.db | grep -c ' running .* complete$') = 3 ]"));
  const names = ["first", "second", "third"];
  await waitForBrokers("first");
  const traffic = new Traffic(machine, "python3 /shared/traffic.py http://127.0.0.1:8080");
  await traffic.during("planned", "restarting each container", async () => {
    for (const name of names) {
      // Without --timeout, Podman kills the container at once.
      await machine.run(`${COMPOSE} restart --no-deps --timeout 45 ${name}`);
      await machine.until(exec(name, "curl -f 127.0.0.1:8080/.marmot/health"));
      await waitForBrokers(name);
    }
  });
  await traffic.during("unplanned", "killing the first container", () => machine.run(`${COMPOSE} kill first`));
  for (const name of names.slice(1)) {
    await traffic.checkCopy((script) => machine.run(exec(name, `marmot lock app.db -- ${script}`)));
  }
  traffic.checkPlannedSteps();
}
