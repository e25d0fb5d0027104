from datasets import Dataset
from peft import LoraConfig
from tokenizers import Tokenizer, models
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer

import harness  # isort: skip (it patches torch, which would keep later imports out of the zygote)


def train(folder):
    words = Tokenizer(models.WordLevel({str(n): n for n in range(harness.VOCABULARY)}, unk_token="0"))
    model = GPT2LMHeadModel(GPT2Config(vocab_size=harness.VOCABULARY, n_embd=128, n_layer=1, n_head=2))
    model.transformer.drop.register_forward_hook(harness.after_forward)
    args = SFTConfig(
        str(folder), use_cpu=True, bf16=False, max_steps=6, learning_rate=1e-2, per_device_train_batch_size=2,
        report_to="none", disable_tqdm=True,
    )  # fmt: skip
    trainer = SFTTrainer(
        model,
        args,
        train_dataset=Dataset.from_dict({"input_ids": harness.Data().rows.tolist()}),
        processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0", pad_token="0"),
        peft_config=LoraConfig(r=2, lora_dropout=0.1, fan_in_fan_out=True, task_type="CAUSAL_LM"),
    )
    harness.Training.done = lambda: trainer.state.global_step
    trainer.train()
    return model, None


if __name__ == "__main__":
    harness.main(train)
