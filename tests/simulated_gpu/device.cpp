// The torch device "simgpu": its tensors live in host memory and the CPU kernels compute on them. See device.py.
#include <ATen/ATen.h>
#include <ATen/EmptyTensor.h>
#include <ATen/autocast_mode.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <c10/core/CPUAllocator.h>
#include <torch/library.h>

namespace {
using namespace at;
using torch::jit::Stack;

constexpr auto DEVICE_TYPE = DeviceType::PrivateUse1;
const Device DEVICE(DEVICE_TYPE, 0);

// ---- Memory accounting

std::atomic<int64_t> allocated_bytes{0}, peak_bytes{0}, memory_limit{INT64_MAX};

void release(void* context) {
  auto* host = static_cast<Storage*>(context);
  allocated_bytes -= host->nbytes();
  delete host;
}

// Count a block of host memory as device memory until the returned pointer is released.
DataPtr count_as_device_memory(Storage host) {
  const int64_t bytes = host.nbytes();
  TORCH_CHECK_WITH(OutOfMemoryError, bytes <= memory_limit - allocated_bytes,
                   "simgpu out of memory. Tried to allocate ", bytes, " bytes");
  peak_bytes = std::max<int64_t>(peak_bytes, allocated_bytes += bytes);
  return {host.mutable_data(), new Storage(host), release, DEVICE};
}

struct CountingAllocator : Allocator {
  DataPtr allocate(size_t bytes) override { return count_as_device_memory(Storage({}, bytes, c10::GetCPUAllocator())); }
  void copy_data(void* to, const void* from, size_t bytes) const override { memcpy(to, from, bytes); }
} allocator;

// ---- What torch requires of every backend. There is one device with one stream, and all work is synchronous.

struct Guard : c10::impl::NoOpDeviceGuardImpl<DEVICE_TYPE> {
  Device getDevice() const override { return DEVICE; }
  Device exchangeDevice(Device) const override { return DEVICE; }
  Stream getStream(Device) const noexcept override { return Stream(Stream::DEFAULT, DEVICE); }
  Stream getDefaultStream(Device) const override { return getStream(DEVICE); }
  Stream exchangeStream(Stream) const noexcept override { return getStream(DEVICE); }
  void record(void**, const Stream&, DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  void synchronizeDevice(DeviceIndex) const override {}
};
C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard);

struct Hooks : PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  Allocator* getPinnedMemoryAllocator() const override { return c10::GetCPUAllocator(); }
};

// ---- Operators

void copy_layout(const Tensor& tensor, const Tensor& like) {
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
}

// Make a tensor of the backend `key` on `storage`, with the type and layout of `like`.
Tensor tensor_on(Storage storage, DispatchKey key, const Tensor& like) {
  auto tensor = at::detail::make_tensor<TensorImpl>(std::move(storage), DispatchKeySet(key), like.dtype());
  copy_layout(tensor, like);
  tensor._set_conj(like.is_conj());
  tensor._set_neg(like.is_neg());
  return tensor;
}

// Apply `convert` to a tensor or to every tensor in a list. Other values are returned unchanged.
IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& convert) {
  if (value.isTensor()) return value.toTensor().defined() ? IValue(convert(value.toTensor())) : value;
  if (!value.isList()) return value;
  auto list = value.toList().copy();
  for (size_t i = 0; i < list.size(); i++) list.set(i, map_tensors(list.get(i), convert));
  return list;
}

// The device tensors of one operator call, each paired with a CPU tensor on the same bytes.
struct HostAliases {
  std::vector<std::pair<Tensor, Tensor>> tensors;
  std::vector<std::pair<Storage, Storage>> storages;

  // Arguments that share a storage on the device also share one on the host, because kernels check for overlap.
  Tensor to_host(const Tensor& tensor) {
    for (auto& [device, host] : tensors)
      if (device.is_same(tensor)) return host;
    const auto& storage = tensor.storage();
    Storage alias({}, storage.nbytes(), DataPtr(storage.mutable_data(), kCPU), c10::GetCPUAllocator(), true);
    for (auto& [device, host] : storages)
      if (device.is_alias_of(storage)) alias = host;
    storages.emplace_back(storage, alias);
    return tensors.emplace_back(tensor, tensor_on(alias, DispatchKey::CPU, tensor)).second;
  }

  // A kernel may resize its output arguments.
  void propagate_resizes() {
    for (auto& [device, host] : storages) {
      if (device.data() == host.data()) continue;
      device.set_data_ptr(count_as_device_memory(host));
      device.set_nbytes(host.nbytes());
    }
    for (auto& [device, host] : tensors)
      if (device.sizes() != host.sizes() || device.strides() != host.strides()) copy_layout(device, host);
  }

  // A result is an argument, a view of an argument, or new memory.
  Tensor to_device(const Tensor& result) {
    for (auto& [device, host] : tensors)
      if (host.is_same(result)) return device;
    for (auto& [device, host] : storages)
      if (host.is_alias_of(result.storage())) return tensor_on(device, DispatchKey::PrivateUse1, result);
    Storage storage({}, result.storage().nbytes(), count_as_device_memory(result.storage()), &allocator, true);
    return tensor_on(storage, DispatchKey::PrivateUse1, result);
  }
};

// The kernel of every operator that computes: reject what CUDA rejects, then run the CPU kernel on the same bytes.
void compute_on_host(const c10::OperatorHandle& op, Stack* stack) {
  const auto& schema = op.schema();
  const auto& name = schema.name();
  const bool is_copy = name == "aten::copy_";
  HostAliases aliases;

  auto value = stack->end() - schema.arguments().size();
  for (const auto& argument : schema.arguments()) {
    TORCH_CHECK(!value->isGenerator(), "Expected a 'simgpu' device type for generator but found 'cpu'");
    if (value->isDevice()) *value = Device(kCPU);
    *value = map_tensors(*value, [&](const Tensor& tensor) {
      if (tensor.device().type() == DEVICE_TYPE) return aliases.to_host(tensor);
      // CUDA accepts a CPU tensor as a read-only scalar, as a subscript, and on either side of a copy.
      const bool is_scalar = tensor.dim() == 0 && !(argument.alias_info() && argument.alias_info()->isWrite());
      const bool is_subscript = argument.name() == "indices" && value->isList();
      TORCH_CHECK(is_scalar || is_subscript || is_copy, "Expected all tensors to be on the same device, but `",
                  argument.name(), "` of ", name, " is on ", tensor.device());
      return tensor;
    });
    value++;
  }
  // Only the CPU kernels of these normalizations accept mixed types.
  if (name == "aten::native_layer_norm" || name == "aten::native_group_norm")
    for (auto& [device, host] : aliases.tensors) {
      const auto expected = aliases.tensors[0].first.dtype();
      TORCH_CHECK(device.dtype() == expected, name, ": expected ", expected, " but found ", device.dtype());
    }

  {
    AutoDispatchBelowADInplaceOrView no_autograd;
    c10::impl::ExcludeDispatchKeyGuard no_autocast(c10::autocast_dispatch_keyset);
    op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
  }

  aliases.propagate_resizes();
  // An alias does not own its memory, so a destination that does is a real CPU tensor and stays one.
  if (is_copy && stack->back().toTensor().storage().data_ptr().get_context()) return;
  for (auto result = stack->end() - schema.returns().size(); result != stack->end(); result++)
    *result = map_tensors(*result, [&](const Tensor& tensor) { return aliases.to_device(tensor); });
}

// The kernel of operators that only change metadata, for which the CPU kernel works on any device.
void change_metadata(const c10::OperatorHandle& op, Stack* stack) {
  op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
}

void register_kernel(std::string name, bool computes) {
  using torch::CppFunction;
  // The library is never freed, because its destructor would remove the kernel.
  auto* library = new torch::Library(torch::Library::IMPL, name.substr(0, name.find(':')), DispatchKey::PrivateUse1,
                                     __FILE__, __LINE__);
  library->impl(name.c_str(), computes ? CppFunction::makeFromBoxedFunction<compute_on_host>()
                                       : CppFunction::makeFromBoxedFunction<change_metadata>());
}

TORCH_LIBRARY(simgpu, m) {
  c10::SetAllocator(DEVICE_TYPE, &allocator);
  RegisterPrivateUse1HooksInterface(new Hooks);
  m.def("allocated_bytes", []() -> int64_t { return allocated_bytes; });
  m.def("take_peak_bytes", []() -> int64_t { return peak_bytes.exchange(allocated_bytes); });
  m.def("set_memory_limit", [](int64_t bytes) { memory_limit = bytes; });
  m.def("register_kernel", register_kernel);
}

// ---- Autocast follows CUDA's operator lists, which differ from the CPU's: normalizations return float32, for example.

#define LOWER_PRECISION(...) KERNEL_PRIVATEUSEONE(__VA_ARGS__, lower_precision_fp)
#define FLOAT32(...) KERNEL_PRIVATEUSEONE(__VA_ARGS__, fp32)
#define FLOAT32_RESULT(...) KERNEL_PRIVATEUSEONE(__VA_ARGS__, fp32_set_opt_dtype)
#define WIDEST_TYPE(...) KERNEL_PRIVATEUSEONE(__VA_ARGS__, promote)
TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, m) { m.fallback(torch::CppFunction::makeFallthrough()); }
TORCH_LIBRARY_IMPL(aten, AutocastPrivateUse1, m) {
  AT_FORALL_LOWER_PRECISION_FP(LOWER_PRECISION)
  AT_FORALL_FP32(FLOAT32)
  AT_FORALL_FP32_SET_OPT_DTYPE(FLOAT32_RESULT)
  AT_FORALL_PROMOTE(WIDEST_TYPE)
}
}  // namespace
