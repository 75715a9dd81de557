/** Starts the `driver.py` of a Python application, which calls the application's API on request. */
import { ensurePython } from "../../../scripts/applications.ts";
import { PythonProgram } from "../python_program.ts";
import type { NodeName } from "./deployment.ts";
import { applicationFile } from "./install.ts";
import type { ScenarioContext } from "./scenario.ts";

export type Driver = <T = void>(op: string, args?: Readonly<Record<string, unknown>>) => Promise<T>;

export async function startDriver(
  name: "optuna" | "huey",
  node: NodeName,
  { deployment, log }: ScenarioContext,
): Promise<Driver> {
  const { env: { PYTHONPATH = "" } } = await ensurePython(name, log);
  const args = [PYTHONPATH, applicationFile(`${name}/driver.py`), deployment.database(node)];
  const program = await PythonProgram.start(applicationFile("serve_driver.py"), args);
  deployment.own({ [Symbol.asyncDispose]: () => program.kill() });
  return <T>(op: string, args = {}) => program.send({ op, args }) as Promise<T>;
}
