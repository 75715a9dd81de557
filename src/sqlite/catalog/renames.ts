/** Renames several tables or columns at once. */
import { PREFIX } from "./introspect.ts";

/** The old and new name of a column or table. */
export type Rename = readonly [oldName: string, newName: string];

/** Calls `rename` twice for each pair, through a name that nothing else can have, because names may be swapped. */
export function renameAll(
  renames: readonly Rename[],
  toStoredName: (name: string) => string,
  rename: (from: string, to: string) => void,
): void {
  const temporary = (index: number) => `${PREFIX}moving_${index}`;
  renames.forEach(([oldName], index) => rename(toStoredName(oldName), temporary(index)));
  renames.forEach(([, newName], index) => rename(temporary(index), toStoredName(newName)));
}
