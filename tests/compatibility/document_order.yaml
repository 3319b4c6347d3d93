# Hashes of the documents of `ordered_corpora.py`, by layout. Those of layouts 1 and 2 come from release 0.22.0,
# those of layout 3 from 0.23.0, and those of layout 4 from 0.24.0.
# Never change one: another order needs a new layout.
sources:
  jsonl: {1: "47ff105be364f920", 2: "3e3234195c52e097", 3: "42f55127ceb1c646"}
  jsonl, part of validation: {1: "af70aa056acbe3ed", 2: "62a447ac12f18ace", 3: "a1ae6abdfbb524fa"}
  jsonl, validation file: {1: "1fd3cbd602742523", 2: "b9cc9f3e68c49f38", 3: "25f18d4a334af614"}
  gzip: {1: "60821471aa475da2", 2: "60821471aa475da2", 3: "7747ad074d948e57"}
  gzip shards: {1: "2df23faf5c0c1fe0", 2: "dc7600d7f72f8d2e", 3: "020926418e6985e3"}
  arrays: {1: "af70aa056acbe3ed", 2: "e86e33c1dcf25b53", 3: "a53746cd0bdbe126"}
  parquet: {1: "af70aa056acbe3ed", 2: "cc16888f1989fa29", 3: "e8c20b337835c188"}
  parquet, one group: {1: "bd832f0249d12b63", 2: "4379acb844e7cbb8", 3: "91ec0a47431c4409"}
  parquet, many groups: {1: "bd832f0249d12b63", 2: "b47f3bcbdb3d0222", 3: "347ee4cbbfdd61d0"}
  arrow: {1: "af70aa056acbe3ed", 2: "56882422551d7a67", 3: "990b018419999d15"}
  arrow, one batch: {1: "bd832f0249d12b63", 2: "9c826c62bef3cb9a", 3: "fe1273be3696ca43"}
  formats: {1: "fde72702cd27e9c0", 2: "4d3e6e9cbe328eb0", 3: "b86042067046b275"}
  formats, in order: {1: "c0a0801ce28ee5e9", 2: "c0a0801ce28ee5e9", 3: "bb1c01e6d51a1f18"}
  formats, in order, part of validation: {1: "c0a0801ce28ee5e9", 2: "c0a0801ce28ee5e9", 3: "bb1c01e6d51a1f18"}
  lists: {1: "9306fa58c9f619c3", 2: "9fae64a179bcdda2", 3: "a45e0f15d428d428"}
  texts: {1: "9b2f29a20ce9248c", 2: "65ff7c7e5acaa0b4", 3: "f3988a7a79f06c3f"}
  few texts: {1: "9b014522197df11a", 2: "0db3b38a3457ad48", 3: "037cd96718ed7d35"}
  ends of texts: {1: "b897c8ea1acc61e6", 2: "58d6f46ad3516536", 3: "58d6f46ad3516536"}
  paragraphs: {1: "123d4c2cc45daf06", 2: "22069b8cc3c78027", 3: "dd6434d01795f3cf"}
  paragraphs, blank lines with a space: {1: "bd832f0249d12b63", 2: "bd832f0249d12b63", 3: "97c00fb31c66110d"}
  lines: {1: "bd832f0249d12b63", 2: "ddb7ff7c4021d750", 3: "884a5522a95a2395"}
  special token: {1: "bd832f0249d12b63", 2: "c57dd587aca2c07e", 3: "58cc5f5c619731ea"}
  long texts: {1: "5aa69b2f1c7802ab", 2: "dc01e595e9927f40", 3: "8d3165dcdd36a0bc"}
  long texts, part of validation: {1: "e177e7e7d1017b29", 2: "7ad911a1033c23c3", 3: "0f29b5941a6b2672"}
  long rows: {1: "06f9ee00ffc39ea4", 2: "8a6138affbb30926", 3: "282887cf9af78331"}
  uneven: {3: "3a548e0efa846453", 4: "9d25d2da78e0e649"}
  uneven, part of validation: {3: "ff70b831b88729fa", 4: "22a6cccb9f1ec425"}
  hub, jsonl: {1: "c064260a6c4d3820", 2: "62a447ac12f18ace", 3: "a1ae6abdfbb524fa"}
  hub, gzip: {1: "d14497243f46b35b", 2: "d14497243f46b35b", 3: "3d7991b3ea0ca236"}
  hub, parquet: {1: "4d829102844805a2", 2: "481523e8868960ca", 3: "481523e8868960ca"}
  hub, csv: {1: "c064260a6c4d3820", 2: "1415a5a0e10625be", 3: "a53746cd0bdbe126"}
  hub, texts: {1: "b96cf7d97bc9376e", 2: "c5c9ae1b1597358d", 3: "62cd829bdaa1c39f"}
  hub, in order: {1: "c064260a6c4d3820", 2: "af70aa056acbe3ed", 3: "d87f93cf7703adf0"}
  remote, parquet: {1: "df5d41014bc1ff7b", 2: "5c651a8cbbdea1c8", 3: "8adfa4ea1a995b7f"}
  remote, one parquet file: {1: "68e9b06a65abe0ef", 2: "68e9b06a65abe0ef", 3: "56d5f5ec5ea7ca59"}
  remote, parquet in order: {1: "c064260a6c4d3820", 2: "af70aa056acbe3ed", 3: "d87f93cf7703adf0"}
  remote, jsonl: {1: "c064260a6c4d3820", 2: "577b631817585171", 3: "53b58b8fdfd886d5"}
  remote, gzip: {1: "c064260a6c4d3820", 2: "577b631817585171", 3: "6a45e1302c23f7d8"}
  remote, arrays: {1: "1a8066684e50447f", 2: "12878fd2c5e17cba", 3: "a1f47f2049163394"}
  remote, csv: {1: "1a8066684e50447f", 2: "b49dd2c7073a6251", 3: "c62843cf8b4acdca"}
caches:
  gzip shards: {2: "bb8de92341f0b152"}
  formats: {2: "d243c519e576340e"}
  lists: {2: "1ec7034fd2f26cae"}
  hub, csv: {2: "8a362134e003a97d"}
  remote, parquet: {2: "cb9d70bb2de85c10"}
