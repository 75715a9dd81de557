/** Takes apart a node's name, which consists of its host name and its database path. */

export function splitNodeName(name: string): { readonly host: string; readonly path: string } {
  const [, host = name, path = ""] = /^(.*?):(.*)$/s.exec(name) ?? [];
  return { host, path };
}

/** Returns the abbreviations of a name, best first: the host, and then the host with a file or directory name. */
export function listShortNames(name: string): string[] {
  const { host, path } = splitNodeName(name);
  return [host, ...path.split(/[/\\]/).reverse().map((part) => `${host}:${part}`)];
}
