/** Runs packaging/compose.yaml on Docker, either afresh or over that of the previous release. */
import { randomUUID } from "node:crypto";
import { join } from "node:path";
import { runChecked } from "../rehearsal/booted_machines.ts";
import { Traffic } from "../rehearsal/traffic.ts";
import { PROJECT } from "../runner/runtime.ts";
import { checkCopies, type Nodes, waitForBrokers } from "./oracle.ts";
import { dockerCommand, IMAGES, readVariable } from "./platform.ts";

const SERVICES = ["first", "second", "third"];

export class ComposeProject implements Nodes, AsyncDisposable {
  readonly name = `marmot-test-${randomUUID().slice(0, 8)}`;
  readonly traffic = new Traffic(
    { shell: () => [...dockerCommand(), "run", "--rm", "--interactive", "--network=host", IMAGES.app, "sh", "-c"] },
    "python3 /app/traffic.py http://127.0.0.1:8080",
  );
  #checkout = PROJECT;

  compose(...args: string[]): Promise<string> {
    const file = join(this.#checkout, "packaging", "compose.yaml");
    return runChecked([...dockerCommand(), "compose", "--project-name", this.name, "--file", file, ...args]);
  }

  /** Builds and starts the Compose file of a checkout, and waits for its cluster. */
  async deploy(checkout: string): Promise<void> {
    this.#checkout = checkout;
    await this.compose("up", "--build", "--detach", "--remove-orphans");
    await waitForBrokers(this, "first");
  }

  marmot(service: string, ...args: string[]): Promise<string> {
    return this.compose("exec", "-T", service, "marmot", ...args);
  }

  python(service: string, program: string): Promise<string> {
    return this.compose("exec", "-T", service, "python3", "-c", program);
  }

  /** Runs an action under traffic. Afterwards, all nodes must replicate and have every confirmed write. */
  async step(name: string, action: () => Promise<unknown>): Promise<void> {
    await this.traffic.during("unplanned", name, async () => {
      await action();
      await waitForBrokers(this, "first");
    });
    await checkCopies(this, SERVICES);
  }

  describe(): Promise<string> {
    return this.compose("logs");
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.compose("down", "--volumes", "--remove-orphans");
  }
}

export async function installCompose(project: ComposeProject): Promise<void> {
  await project.deploy(PROJECT);
  await project.step("killing the first node", async () => {
    await project.compose("kill", "first");
    await project.compose("up", "--detach");
  });
  await project.step("removing and creating all containers", async () => {
    await project.compose("down");
    await project.compose("up", "--detach");
  });
  await loseFirstVolume(project);
}

export async function upgradeCompose(project: ComposeProject): Promise<void> {
  await project.deploy(readVariable("TEST_PREVIOUS_CHECKOUT"));
  await project.step("upgrading the Compose file", () => project.deploy(PROJECT));
  await loseFirstVolume(project);
}

function loseFirstVolume(project: ComposeProject): Promise<void> {
  return project.step("losing the first node's volume", async () => {
    await project.compose("kill", "first");
    await project.compose("rm", "--force", "first");
    await runChecked([...dockerCommand(), "volume", "rm", `${project.name}_first`]);
    await project.compose("up", "--detach");
  });
}
