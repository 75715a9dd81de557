/** Waits for the position of a whole site, from outside the node's process. */
import { formatPosition, joinPositions, type Position, splitPosition } from "../core/position.ts";
import {
  parsePosition,
  readPositionFromFile,
  waitForPosition,
  type WaitOptions,
  waitUntilPublished,
} from "./position.ts";
import { readSite, selectStarted } from "./site_file.ts";
import { waitForFiles } from "./wait_for_files.ts";

interface DatabasePosition extends Position {
  readonly dbPath: string;
}

/** Waits until the site has reached a position or, without one, has published its changes. @throws MarmotError */
export async function waitForSite(
  path: string,
  position: string | undefined,
  options: WaitOptions,
): Promise<{ readonly text: string; readonly parts: readonly DatabasePosition[] }> {
  const site = readSite(path);
  const { main } = site;
  const auxiliaries = selectStarted(site).map(({ dbPath }) => dbPath);
  const publish = async (dbPath: string) => {
    await waitForFiles(dbPath, options);
    return { ...await waitUntilPublished(dbPath, options), dbPath };
  };
  const reach = async (part: Position) => {
    const dbPath = auxiliaries.find((auxiliary) => readPositionFromFile(auxiliary).cluster === part.cluster) ?? main;
    await waitForPosition(dbPath, part, options);
    await waitForFiles(dbPath, options);
    return { ...part, dbPath };
  };
  const parts = await Promise.all(
    position === undefined
      ? [main, ...auxiliaries].map(publish)
      : splitPosition(position).map(parsePosition).map(reach),
  );
  return { text: joinPositions(parts.map(formatPosition)), parts };
}
