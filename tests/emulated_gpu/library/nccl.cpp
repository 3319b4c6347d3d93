// NCCL for emulated GPUs, on which torch's own NCCL backend runs. Messages are files in EMULATED_NCCL_DIR.
//
// It keeps NCCL's rules:
//   * A communicator runs its groups in order, and a send ends only when its receive is posted, so deadlocks occur.
//   * Kind, count, type, reduction and root must match across ranks.
//   * Buffers must be on the communicator's device.
//   * An operation's call only queues it. ProcessGroupNCCL2 holds a mutex during the call, which an abort needs too.
//   * The output appears only when the default stream or the host waits for it. Until then the input must not change.
//   * An abort ends all waits for the communicator without an error, and leaves the outputs undelivered.
// A violation ends the process with a message.

#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <condition_variable>
#include <cstdint>
#include <cstring>
#include <deque>
#include <fstream>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <sstream>
#include <string>
#include <thread>
#include <vector>

#include "emulator.h"

extern "C" {  // see controls.py
std::atomic<long> emulated_nccl_calls, emulated_stalls_nccl, emulated_blocks_aborts;
}

namespace {

// The parts of nccl.h that are needed. torch's wheel does not contain that header.
enum Result { SUCCESS = 0, IN_PROGRESS = 7 };
enum Type { INT8, UINT8, INT32, UINT32, INT64, UINT64, FLOAT16, FLOAT32, FLOAT64, BFLOAT16 };
enum Reduction { SUM, PRODUCT, MAXIMUM, MINIMUM };
struct UniqueId { char name[128]; };
struct Config { size_t size; unsigned magic, version; int blocking; };
constexpr size_t TYPE_BYTES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
constexpr int VERSION = 23203;  // the release that the pinned torch requires
constexpr int NO_COLOR = -1;

struct Communicator;

struct Operation {
  std::string kind;
  const void* source;
  void* target;
  size_t count;
  Type type;
  Reduction reduction;
  int peer;  // or root
  Communicator* communicator;
  cudaStream_t stream;
  std::string input, output;
  std::string path;  // the common prefix of the files that the participants write

  bool is_point_to_point() const { return kind == "send" || kind == "recv"; }
};

struct Transfer {
  std::vector<Operation> operations;
  Communicator* communicator;
  bool is_stalled = false, has_arrived = false, is_delivered = false;
};
using Transfers = std::vector<std::shared_ptr<Transfer>>;

struct Communicator {
  std::string folder;
  int rank, size, device;
  std::map<std::string, long> sequence_numbers;  // by channel
  std::deque<std::shared_ptr<Transfer>> queue;
  std::atomic<bool> is_connected{false}, is_closed{false};
};

// Never destroyed, because other threads use them while the process exits.
auto& mutex = *new std::mutex;
auto& changed = *new std::condition_variable;
auto& pending = *new std::map<const void*, Transfers>;  // by holder

thread_local int group_depth = 0;
thread_local std::vector<Operation> open_group;

[[noreturn]] void fail(const std::string& violation) {
  fprintf(stderr, "emulated NCCL: %s\n", violation.c_str());
  _exit(70);
}

// --- messages ---

void write_message(const std::string& path, const std::string& content) {
  std::ofstream(path + ".partial", std::ios::binary) << content;
  rename((path + ".partial").c_str(), path.c_str());
}

// Waits for the file. Returns nothing if the communicator is closed first.
std::optional<std::string> read_message(const Communicator& communicator, const std::string& path) {
  while (access(path.c_str(), F_OK) != 0) {
    if (communicator.is_closed) return std::nullopt;
    usleep(1000);
  }
  std::stringstream content;
  content << std::ifstream(path, std::ios::binary).rdbuf();
  return content.str();
}

// The arguments on which all participants must agree.
std::string describe(const Operation& operation) {
  std::stringstream text;
  if (operation.is_point_to_point()) text << "message";
  else text << operation.kind << " root=" << operation.peer << " reduction=" << operation.reduction;
  text << " count=" << operation.count << " type=" << operation.type;
  return text.str();
}

std::optional<std::string> read_input(const Operation& operation, const std::string& participant) {
  auto message = read_message(*operation.communicator, operation.path + participant);
  if (!message) return std::nullopt;
  std::string header = message->substr(0, message->find('\n'));
  if (header != describe(operation)) fail("the ranks disagree: " + describe(operation) + " against " + header);
  return message->substr(header.size() + 1);
}

// --- operations ---

template <class Number> void reduce_as(std::string& total, const std::string& term, Reduction reduction) {
  auto* totals = reinterpret_cast<Number*>(total.data());
  auto* terms = reinterpret_cast<const Number*>(term.data());
  for (size_t i = 0; i < total.size() / sizeof(Number); i++) {
    if (reduction == SUM) totals[i] += terms[i];
    else if (reduction == MAXIMUM) totals[i] = std::max(totals[i], terms[i]);
    else if (reduction == MINIMUM) totals[i] = std::min(totals[i], terms[i]);
    else fail("reduction " + std::to_string(reduction) + " is not emulated");
  }
}

void reduce(Operation& operation, const std::string& term) {
  switch (operation.type) {
    case UINT8: return reduce_as<uint8_t>(operation.output, term, operation.reduction);
    case INT32: return reduce_as<int32_t>(operation.output, term, operation.reduction);
    case INT64: return reduce_as<int64_t>(operation.output, term, operation.reduction);
    case FLOAT32: return reduce_as<float>(operation.output, term, operation.reduction);
    case FLOAT64: return reduce_as<double>(operation.output, term, operation.reduction);
    default: fail("a reduction of type " + std::to_string(operation.type) + " is not emulated");
  }
}

// Waits for the other participants and computes the output.
void receive(Operation& operation) {
  if (operation.is_point_to_point()) {
    operation.output = read_input(operation, operation.kind == "send" ? "recv" : "send").value_or("");
    return;
  }
  for (int rank = 0; rank < operation.communicator->size; rank++) {
    auto input = read_input(operation, std::to_string(rank));
    if (!input) return;
    bool is_reduction = operation.kind == "all_reduce" || operation.kind == "reduce";
    if (is_reduction && rank > 0) reduce(operation, *input);
    else operation.output += *input;  // in a broadcast, only the root has an input
  }
}

// The thread of a communicator. It plays the part of NCCL's kernels.
void serve(Communicator* communicator) {
  write_message(communicator->folder + "init-" + std::to_string(communicator->rank), "");
  for (int rank = 0; rank < communicator->size; rank++)
    read_message(*communicator, communicator->folder + "init-" + std::to_string(rank));
  std::unique_lock lock(mutex);
  communicator->is_connected = true;
  while (true) {
    changed.notify_all();
    changed.wait(lock, [&] { return communicator->is_closed || !communicator->queue.empty(); });
    if (communicator->is_closed) return;
    auto transfer = communicator->queue.front();
    communicator->queue.pop_front();
    lock.unlock();
    for (Operation& operation : transfer->operations) {
      std::string participant = operation.is_point_to_point() ? operation.kind : std::to_string(communicator->rank);
      write_message(operation.path + participant, describe(operation) + "\n" + operation.input);
    }
    for (Operation& operation : transfer->operations) receive(operation);
    lock.lock();
    transfer->has_arrived = true;
  }
}

// The transfers of a holder that are neither delivered nor aborted. The caller holds the mutex.
Transfers list_unfinished(const void* holder) {
  Transfers unfinished;
  for (auto& transfer : pending[holder])
    if (!transfer->is_delivered && !transfer->communicator->is_closed) unfinished.push_back(transfer);
  if (unfinished.empty()) pending.erase(holder);
  else pending[holder] = unfinished;
  return unfinished;
}

// Checks an operation's buffers, copies its input and pairs it with the other ranks' operations.
void prepare(Operation& operation) {
  Communicator& communicator = *operation.communicator;
  for (const void* buffer : {operation.source, static_cast<const void*>(operation.target)})
    if (buffer && operation.count && owner_of(buffer) != communicator.device)
      fail("a buffer of " + operation.kind + " is not on the communicator's device");
  if (operation.source)
    operation.input.assign(static_cast<const char*>(operation.source), operation.count * TYPE_BYTES[operation.type]);
  std::string rank = std::to_string(communicator.rank), peer = std::to_string(operation.peer), channel = "all";
  if (operation.is_point_to_point()) channel = operation.kind == "send" ? rank + "to" + peer : peer + "to" + rank;
  operation.path = communicator.folder + channel + "-" + std::to_string(communicator.sequence_numbers[channel]++) + "-";
}

Result start_group() {
  if (group_depth > 0 || open_group.empty()) return SUCCESS;
  auto transfer = std::make_shared<Transfer>();
  transfer->operations.swap(open_group);
  transfer->communicator = transfer->operations[0].communicator;
  transfer->is_stalled = emulated_stalls_nccl;
  cudaStream_t stream = transfer->operations[0].stream;
  launch(stream);
  for (Operation& operation : transfer->operations) prepare(operation);
  emulated_nccl_calls += transfer->operations.size();
  {
    std::lock_guard lock(mutex);
    pending[identify(stream)].push_back(transfer);
    if (!transfer->is_stalled) transfer->communicator->queue.push_back(transfer);
  }
  changed.notify_all();
  return SUCCESS;
}

Result add(Operation operation) {
  open_group.push_back(operation);
  return start_group();
}

Result close_communicator(Communicator* communicator) {
  std::lock_guard lock(mutex);
  communicator->is_closed = true;
  changed.notify_all();
  return SUCCESS;
}

}  // namespace

void inherit_transfers(const void* holder, const void* source) {
  std::lock_guard lock(mutex);
  Transfers own = list_unfinished(holder);
  for (auto& transfer : list_unfinished(source))
    if (std::find(own.begin(), own.end(), transfer) == own.end()) pending[holder].push_back(transfer);
}

void forget_transfers(const void* holder) {
  std::lock_guard lock(mutex);
  pending.erase(holder);
}

bool has_transfers(const void* holder) {
  std::lock_guard lock(mutex);
  return !list_unfinished(holder).empty();
}

void deliver_transfers(const void* holder, bool waits_for_stalled) {
  std::unique_lock lock(mutex);
  for (auto& transfer : list_unfinished(holder)) {
    if (transfer->is_stalled && !waits_for_stalled) continue;
    changed.wait(lock, [&] { return transfer->has_arrived || transfer->communicator->is_closed; });
    if (transfer->is_delivered || transfer->communicator->is_closed) continue;
    for (Operation& operation : transfer->operations)
      if (operation.source && memcmp(operation.source, operation.input.data(), operation.input.size()) != 0)
        fail("the input of " + operation.kind + " changed before anything waited for it");
    for (Operation& operation : transfer->operations)
      if (operation.target) memcpy(operation.target, operation.output.data(), operation.output.size());
    transfer->is_delivered = true;
  }
}

void deliver_all_transfers() {
  std::vector<const void*> holders;
  {
    std::lock_guard lock(mutex);
    for (auto& entry : pending) holders.push_back(entry.first);
  }
  for (const void* holder : holders) deliver_transfers(holder, true);
}

extern "C" {

// build.py routes the remaining functions that would move data to this one.
int emulated_reject(const char* function) { fail(std::string(function) + " is not emulated"); }

Result ncclGetVersion(int* version) { *version = VERSION; return SUCCESS; }
const char* ncclGetErrorString(Result) { return "error of the emulated NCCL"; }
const char* ncclGetLastError(Communicator*) { return ""; }

// Communicators.
Result ncclGetUniqueId(UniqueId* id) {
  static std::atomic<int> count;
  snprintf(id->name, sizeof id->name, "%d.%ld.%d.", getpid(), time(nullptr), count++);
  return SUCCESS;
}
Result ncclCommInitRankConfig(Communicator** result, int size, UniqueId id, int rank, const Config* config) {
  int device;
  cudaGetDevice(&device);
  auto* communicator = new Communicator{std::string(getenv("EMULATED_NCCL_DIR")) + "/" + id.name, rank, size, device};
  *result = communicator;
  std::thread(serve, communicator).detach();
  if (config && config->blocking == 0) return IN_PROGRESS;
  std::unique_lock lock(mutex);
  changed.wait(lock, [&] { return communicator->is_connected.load(); });
  return SUCCESS;
}
Result ncclCommInitRank(Communicator** result, int size, UniqueId id, int rank) {
  return ncclCommInitRankConfig(result, size, id, rank, nullptr);
}
Result ncclCommSplit(Communicator*, int color, int, Communicator** result, const Config*) {
  if (color != NO_COLOR) emulated_reject("ncclCommSplit");
  *result = nullptr;
  return SUCCESS;
}
Result ncclCommCount(Communicator* communicator, int* size) { *size = communicator->size; return SUCCESS; }
Result ncclCommUserRank(Communicator* communicator, int* rank) { *rank = communicator->rank; return SUCCESS; }
Result ncclCommGetAsyncError(Communicator* communicator, Result* state) {
  *state = !communicator || communicator->is_connected ? SUCCESS : IN_PROGRESS;
  return SUCCESS;
}
Result ncclCommFinalize(Communicator*) { deliver_all_transfers(); return SUCCESS; }
Result ncclCommDestroy(Communicator* communicator) {
  deliver_all_transfers();
  return communicator ? close_communicator(communicator) : SUCCESS;
}
Result ncclCommAbort(Communicator* communicator) {
  if (emulated_blocks_aborts) block_forever();
  return communicator ? close_communicator(communicator) : SUCCESS;
}

// Operations.
Result ncclGroupStart() { group_depth++; return SUCCESS; }
Result ncclGroupEnd() { group_depth--; return start_group(); }
Result ncclAllReduce(
    const void* source, void* target, size_t count, Type type, Reduction reduction, Communicator* communicator,
    cudaStream_t stream) {
  return add({"all_reduce", source, target, count, type, reduction, 0, communicator, stream});
}
Result ncclReduce(
    const void* source, void* target, size_t count, Type type, Reduction reduction, int root,
    Communicator* communicator, cudaStream_t stream) {
  if (communicator->rank != root) target = nullptr;
  return add({"reduce", source, target, count, type, reduction, root, communicator, stream});
}
Result ncclBroadcast(
    const void* source, void* target, size_t count, Type type, int root, Communicator* communicator,
    cudaStream_t stream) {
  if (communicator->rank != root) source = nullptr;
  return add({"broadcast", source, target, count, type, SUM, root, communicator, stream});
}
Result ncclBcast(void* buffer, size_t count, Type type, int root, Communicator* communicator, cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, communicator, stream);
}
Result ncclAllGather(
    const void* source, void* target, size_t count, Type type, Communicator* communicator, cudaStream_t stream) {
  return add({"all_gather", source, target, count, type, SUM, 0, communicator, stream});
}
Result ncclSend(
    const void* source, size_t count, Type type, int peer, Communicator* communicator, cudaStream_t stream) {
  return add({"send", source, nullptr, count, type, SUM, peer, communicator, stream});
}
Result ncclRecv(void* target, size_t count, Type type, int peer, Communicator* communicator, cudaStream_t stream) {
  return add({"recv", nullptr, target, count, type, SUM, peer, communicator, stream});
}

}
