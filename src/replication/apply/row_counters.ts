/** Counts the rows that went to other nodes, and came from them, by table. */
export class Traffic {
  private readonly tables = new Map<string, { in: number; out: number }>();

  count(way: "in" | "out", table: string, rows: number): void {
    const known = this.tables.get(table) ?? { in: 0, out: 0 };
    known[way] += rows;
    this.tables.set(table, known);
  }

  /** Adds what a transaction has counted, once it is committed. */
  add(other: Traffic): void {
    for (const [table, rows] of other.tables) {
      this.count("in", table, rows.in);
      this.count("out", table, rows.out);
    }
  }

  /** By table. */
  get all(): { readonly table: string; readonly in: number; readonly out: number }[] {
    return [...this.tables].map(([table, rows]) => ({ table, ...rows }));
  }
}
